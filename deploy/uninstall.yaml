# Removes the plugin, its configuration, the stored password, the bridge and its rules from all nodes,
# after weft.yaml was deleted:
#
#   kubectl delete -f weft.yaml; kubectl apply -f uninstall.yaml
#   kubectl -n kube-system rollout status daemonset weft-uninstall
#   kubectl delete -f uninstall.yaml
#
# Pods that are left lose their network. docs/install.md says what remains.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft-uninstall
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft-uninstall
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: weft-uninstall
  template:
    metadata:
      labels:
        app.kubernetes.io/name: weft-uninstall
    spec:
      # There is no other network at this point.
      hostNetwork: true
      automountServiceAccountToken: false
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      securityContext:
        # As in weft.yaml.
        seLinuxOptions:
          type: spc_t
      containers:
        - name: uninstall
          image: weft:0.5.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          command:
            [/usr/local/bin/weft, uninstall-cni, --force, --forget-password, /var/lib/weft, --wait]
          securityContext:
            capabilities:
              drop: [ALL]
              # To remove the bridge, its nftables rules, and files in directories of another owner.
              add: [NET_ADMIN, DAC_OVERRIDE]
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
          # Ready when everything is removed, because then nothing reads the files any more.
          startupProbe:
            exec:
              command: [/usr/local/bin/weft, uninstall-cni, --force, --forget-password, /var/lib/weft]
            # A stopping router uses its bridge for up to 15 s.
            initialDelaySeconds: 16
          volumeMounts:
            - name: cni-bin
              mountPath: /opt/cni/bin
            - name: cni-conf
              mountPath: /etc/cni/net.d
            - name: state
              mountPath: /var/lib/weft
            - name: sysctl
              mountPath: /host/proc/sys/net
      volumes:
        - name: cni-bin
          hostPath:
            path: /opt/cni/bin
            type: DirectoryOrCreate
        - name: cni-conf
          hostPath:
            path: /etc/cni/net.d
            type: DirectoryOrCreate
        - name: state
          hostPath:
            path: /var/lib/weft
            type: DirectoryOrCreate
        # To disable the forwarding that weft has enabled.
        - name: sysctl
          hostPath:
            path: /proc/sys/net
            type: Directory
