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
