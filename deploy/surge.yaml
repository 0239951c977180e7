# A patch for weft.yaml: each new router takes over from the running one, and no packet is lost. The
# running release must have `weft run --replace`. See "Updating" in docs/install.md.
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
  # A new router that is not ready after 20 s exits, and the old one goes on.
  minReadySeconds: 30
  template:
    spec:
      containers:
        - name: weft
          command: [/usr/local/bin/weft, run, --replace]
          # The new router answers the probes of both pods. Kubernetes would delete an old pod that
          # is not Ready, and go on to the next node. So it outlasts two such attempts in a row.
          readinessProbe:
            failureThreshold: 12
