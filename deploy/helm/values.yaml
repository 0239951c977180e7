# An empty value leaves weft.yaml, the manifest for kubectl, as it is. In a map, null removes an
# entry of the manifest. Quote text that looks like a number or a boolean: YAML reads 1.10 as 1.1,
# 007 as 7 and no as false.

# A name, such as vms. weft then becomes an additional network for Multus, beside the cluster's own
# pod network: docs/second-network.md. Each network is a release of its own.
secondNetwork: ""

# The routers' namespace: kube-system by default, whatever the release's is. It must exist, allow
# the Pod Security level "privileged", and cannot change later.
namespace: ""

# Keeps a node's token from changing the password or other Nodes: docs/security.md. By default, it
# is on where the cluster supports it (Kubernetes 1.30). `helm template` sees no cluster: set true.
admissionPolicy: ""

image:
  repository: ""
  tag: ""
  # Such as sha256:0123... It outranks the tag.
  digest: ""
  pullPolicy: ""
imagePullSecrets: []

# The cluster's password. A second line is accepted from other nodes too. With neither this nor
# existingSecret, the first router generates one. See "Password" in docs/install.md.
password: ""
# Your Secret with the password, in the routers' namespace, and its key if that is not "password".
existingSecret: ""
existingSecretKey: ""

# Variables of docs/settings.md, such as WEFT_RANGE: 10.80.0.0/12. Without a range, a new cluster
# takes its own pod CIDR. The range cannot change later.
settings: {}

# Where the nodes' container runtime looks for CNI plugins (/opt/cni/bin) and for their
# configuration (/etc/cni/net.d).
cni:
  binDir: ""
  confDir: ""

# Pods of a node without weft have no network, so by default weft runs on every Linux node and
# tolerates every taint. With tolerations of your own, it tolerates those and the taints that
# Kubernetes gives to new nodes and to the control plane.
tolerations: []
nodeSelector: {}
affinity: {}
# The default is system-node-critical. With a lower priority, kubelet may evict a router.
priorityClassName: ""

# As in a pod and its container. WEFT_CONFIG, WEFT_PASSWORD_FILE and WEFT_STATE_DIR may point into
# these mounts. The state directory needs a hostPath, because it must outlive the pod.
extraVolumes: []
extraVolumeMounts: []

# Of the router. Merged with its requests of 100m CPU and 64Mi memory.
resources: {}

# Of the DaemonSet. By default, one node at a time starts the new router beside the old one, so that
# traffic goes on. With rollingUpdate.maxSurge 0, the old one stops first (docs/install.md).
updateStrategy: {}
annotations: {}
podAnnotations: {}
podLabels: {}

# Adds what docs/monitoring.md describes, for the Prometheus operator.
monitoring:
  enabled: false
  # By which your Prometheus selects objects, such as release: kube-prometheus-stack.
  labels: {}

# Adds a container that tells traces why the kernel drops packets, also inside pods. It gets the
# capabilities BPF and PERFMON, with which it could read all kernel memory: docs/trace.md.
dropReasons: false

# Only for container runtimes that hide /dev/net/tun from other containers: docs/install.md.
privileged: false
