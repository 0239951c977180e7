# A patch for weft.yaml: each new router takes over from the running one, and no packet is lost. The
# running release must have `weft run --replace`. See "Updating" in docs/install.md.
#
# - The update that turns surge on has no fallback: older pods are deleted after one failed probe.
# - Each node takes 50 s. If another rollout begins meanwhile, Kubernetes replaces recent pods all
#   at once.
# - Applying the plain manifest turns surge off. With kustomize, list this file under `patches`.
# - A failing pod stays Ready for a minute instead of 5 s.
# - A node needs room for both pods, or kubelet evicts others.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft
  namespace: kube-system
spec:
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  # A new router is on trial for 40 s. If it fails, it exits, and the old one goes on.
  minReadySeconds: 50
  template:
    spec:
      containers:
        - name: weft
          command: [/usr/local/bin/weft, run, --replace]
          # The new router answers the probes of both pods. Kubernetes would delete an old pod that
          # is not Ready, and go on to the next node. So it outlasts a trial.
          readinessProbe:
            failureThreshold: 12
