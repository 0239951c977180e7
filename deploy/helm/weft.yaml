# Installs weft on every node of a Kubernetes cluster: kubectl apply -f weft.yaml
#
# The ConfigMap weft-settings contains the settings, which are the flags of `weft run` in upper
# case. See docs/install.md. From Kubernetes 1.30 on, deploy/admission.yaml further limits the
# routers' permissions.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weft
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
---
# Each router registers in its own object, so that a new node does not rewrite the ConfigMap weft.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: registrations.weft.internal
  labels:
    app.kubernetes.io/name: weft
spec:
  group: weft.internal
  scope: Namespaced
  names: {kind: Registration, plural: registrations}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec: {type: object, additionalProperties: {type: string}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weft
  labels:
    app.kubernetes.io/name: weft
rules:
  # To find other nodes, and to check that a deleted node is still absent before taking over its
  # addresses.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  # For network policies. A router watches the pods of its own node only.
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [list, watch]
  # For the names of Services in problems and flows.
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  # To report weft's annotations outside of a pod template, and for the replicas in a migration.
  - apiGroups: [apps]
    resources: [replicasets, statefulsets]
    verbs: [get]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies, adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list, watch]
  # For the conditions NetworkUnavailable and WeftMember.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  # To report problems of a node or pod where `kubectl describe` lists them.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft
  labels:
    app.kubernetes.io/name: weft
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weft
subjects:
  - kind: ServiceAccount
    name: weft
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weft
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
rules:
  # The cluster's record with the address range and the nodes. RBAC cannot limit "create" to a name.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [weft]
    verbs: [get, patch]
  - apiGroups: [weft.internal]
    resources: [registrations]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weft-password]
    verbs: [get, patch]
  # The removed nodes. Only `kubectl weft remove` writes this.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weft.removed]
    verbs: [get, list, watch]
  # For the cluster's pod CIDR.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kube-proxy, kubeadm-config]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weft
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weft
subjects:
  - kind: ServiceAccount
    name: weft
    namespace: kube-system
---
# The cluster's password, which nodes need to join. The first router generates it. It is not part of
# this file, so that applying the file again does not change it.
apiVersion: v1
kind: Secret
metadata:
  name: weft-password
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft-settings
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
data:
  # If empty, a running cluster keeps its range, and a new one takes kube-proxy's clusterCIDR, or else
  # 10.32.0.0/12. Must not change while there are pods, except that an IPv6 range can be added.
  WEFT_RANGE: ""
  WEFT_LOG_LEVEL: info
  WEFT_PASSWORD_SECRET: weft-password
  # Encrypts pods' frames between nodes:
  # WEFT_ENCRYPTION: "on"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: weft
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
      # surge.yaml changes that.
      maxSurge: 0
  # A router with a changed password uses the old one for about two seconds, and its links last a
  # few seconds longer. The update must not continue before /readyz has been checked twice after
  # that.
  minReadySeconds: 12
  template:
    metadata:
      labels:
        app.kubernetes.io/name: weft
      annotations:
        # For `kubectl exec ds/weft -- weft status`.
        kubectl.kubernetes.io/default-container: weft
    spec:
      serviceAccountName: weft
      hostNetwork: true
      # The node's resolver: the cluster's DNS server is a pod, which waits for weft.
      dnsPolicy: Default
      priorityClassName: system-node-critical
      # Without weft, a node's pods have no network, so weft tolerates everything.
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      terminationGracePeriodSeconds: 15
      securityContext:
        seccompProfile:
          type: RuntimeDefault
        # With SELinux, containers otherwise have no access to the node's files and /dev/net/tun.
        # Nodes without it ignore this.
        seLinuxOptions:
          type: spc_t
      initContainers:
        # weft replaces no other file of the node.
        - name: install-plugin
          image: weft:0.5.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/usr/local/bin/weft, install-cni, --plugin-only]
          securityContext:
            capabilities:
              drop: [ALL]
              # The CNI directories may have another owner, as with Kubespray.
              add: [DAC_OVERRIDE]
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
          volumeMounts:
            - name: cni-bin
              mountPath: /opt/cni/bin
      containers:
        - name: weft
          image: weft:0.5.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/usr/local/bin/weft, run]
          env:
            - name: WEFT_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # For the command that `weft ui` prints.
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: WEFT_KUBERNETES
              value: "true"
            - name: WEFT_CNI_BIN_DIR
              value: /opt/cni/bin
            - name: WEFT_CNI_CONF_DIR
              value: /etc/cni/net.d
            # Your own password, instead of the one in weft-password.
            - name: WEFT_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: weft
                  key: password
                  optional: true
          envFrom:
            - configMapRef:
                name: weft-settings
          securityContext:
            # NET_ADMIN: interfaces, addresses, routes and nftables of the node. SYS_NICE: the
            # priority of the data path's threads (WEFT_WORKER_NICE). DAC_OVERRIDE: as above.
            # BPF: the shortcut (WEFT_SHORTCUT). Without it, packets take the usual path.
            capabilities:
              drop: [ALL]
              add: [NET_ADMIN, SYS_NICE, DAC_OVERRIDE, BPF]
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
          # Restarted if its loops hang. Not ready while pods cannot be attached, or while no link
          # works although other nodes answer.
          livenessProbe:
            httpGet:
              host: 127.0.0.1
              path: /healthz
              port: 6785
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              host: 127.0.0.1
              path: /readyz
              port: 6785
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 1
          resources:
            # Guaranteed share of the data path when pods use all cores. A tenth of a core is enough
            # for about 1 Gbit/s. There is no limit, because it would delay packets and prevent
            # spinning.
            requests:
              cpu: 100m
              memory: 64Mi
          volumeMounts:
            - name: tun
              mountPath: /dev/net/tun
            - name: state
              mountPath: /var/lib/weft
            - name: run
              mountPath: /run/weft
            - name: cni-bin
              mountPath: /opt/cni/bin
              readOnly: true
            - name: cni-conf
              mountPath: /etc/cni/net.d
            - name: sysctl
              mountPath: /host/proc/sys/net
      volumes:
        - name: tun
          hostPath:
            path: /dev/net/tun
            type: CharDevice
        # Identity and addresses, which must survive restarts.
        - name: state
          hostPath:
            path: /var/lib/weft
            type: DirectoryOrCreate
        # The API socket, for the plugin on the node.
        - name: run
          hostPath:
            path: /run/weft
            type: DirectoryOrCreate
        - name: cni-bin
          hostPath:
            path: /opt/cni/bin
            type: DirectoryOrCreate
        - name: cni-conf
          hostPath:
            path: /etc/cni/net.d
            type: DirectoryOrCreate
        # To enable IPv6 and its forwarding. The container's own /proc/sys is read-only.
        - name: sysctl
          hostPath:
            path: /proc/sys/net
            type: Directory
