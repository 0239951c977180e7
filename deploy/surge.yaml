# A patch for weft.yaml: each new router takes over from the running one, and no packet is lost. The
# Helm chart does this by default. See "Updating" in docs/install.md.
#
# - The update that turns surge on has no fallback: older pods are deleted after one failed probe.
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
  # The startup probe does the waiting.
  minReadySeconds: 0
  template:
    spec:
      containers:
        - name: weft
          command: [/usr/local/bin/weft, run, --replace]
          # A new router is on trial for 12 s, or until its links are up. If it fails, it exits, and
          # the old one goes on.
          startupProbe:
            exec:
              command: [/usr/local/bin/weft, started]
            periodSeconds: 1
            timeoutSeconds: 15
            failureThreshold: 900
          # The new router answers the probes of both pods. Kubernetes would delete an old pod that
          # is not Ready, and go on to the next node. So it outlasts a trial.
          readinessProbe:
            failureThreshold: 12
