# For MicroK8s: see docs/platforms.md.
settings:
  # The --cluster-cidr of MicroK8s's kube-proxy.
  WEFT_RANGE: 10.1.0.0/16
cni:
  binDir: /var/snap/microk8s/current/opt/cni/bin
  confDir: /var/snap/microk8s/current/args/cni-network
