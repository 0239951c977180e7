# Adds weft to a cluster as an additional network for Multus, beside the cluster's own pod network:
# kubectl apply -f second-network.yaml
#
# The network is called vms. See docs/second-network.md. The comments of weft.yaml explain the rest.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weft-vms
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft-vms
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: registrations.weft-vms.internal
  labels:
    app.kubernetes.io/name: weft-vms
spec:
  group: weft-vms.internal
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
  name: weft-vms
  labels:
    app.kubernetes.io/name: weft-vms
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft-vms
  labels:
    app.kubernetes.io/name: weft-vms
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weft-vms
subjects:
  - kind: ServiceAccount
    name: weft-vms
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weft-vms
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft-vms
rules:
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [weft-vms]
    verbs: [get, patch]
  - apiGroups: [weft-vms.internal]
    resources: [registrations]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [weft-vms-password]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weft-vms
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft-vms
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weft-vms
subjects:
  - kind: ServiceAccount
    name: weft-vms
    namespace: kube-system
---
apiVersion: v1
kind: Secret
metadata:
  name: weft-vms-password
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft-vms
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft-vms-settings
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft-vms
data:
  # The range and the ports between nodes follow from the network's name: weft run --network vms
  # --check prints them. WEFT_RANGE sets another range, before the first pod.
  WEFT_LOG_LEVEL: info
  WEFT_PASSWORD_SECRET: weft-vms-password
  # Each network needs another port, here and in the probes.
  WEFT_HEALTH_ADDRESS: 127.0.0.1:27034
  # Encrypts pods' frames between nodes:
  # WEFT_ENCRYPTION: "on"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft-vms
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft-vms
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: weft-vms
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 0
  minReadySeconds: 12
  template:
    metadata:
      labels:
        app.kubernetes.io/name: weft-vms
      annotations:
        kubectl.kubernetes.io/default-container: weft
    spec:
      serviceAccountName: weft-vms
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      terminationGracePeriodSeconds: 15
      securityContext:
        seccompProfile:
          type: RuntimeDefault
        seLinuxOptions:
          type: spc_t
      initContainers:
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
            - name: WEFT_NETWORK
              value: vms
            - name: WEFT_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: weft-vms
                  key: password
                  optional: true
          envFrom:
            - configMapRef:
                name: weft-vms-settings
          securityContext:
            capabilities:
              drop: [ALL]
              add: [NET_ADMIN, SYS_NICE, BPF]
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
          livenessProbe:
            httpGet:
              host: 127.0.0.1
              path: /healthz
              port: 27034
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              host: 127.0.0.1
              path: /readyz
              port: 27034
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 1
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
          volumeMounts:
            - name: tun
              mountPath: /dev/net/tun
            - name: state
              mountPath: /var/lib/weft@vms
            - name: run
              mountPath: /run/weft@vms
            - name: sysctl
              mountPath: /host/proc/sys/net
      volumes:
        - name: tun
          hostPath:
            path: /dev/net/tun
            type: CharDevice
        - name: state
          hostPath:
            path: /var/lib/weft@vms
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: /run/weft@vms
            type: DirectoryOrCreate
        - name: cni-bin
          hostPath:
            path: /opt/cni/bin
            type: DirectoryOrCreate
        - name: sysctl
          hostPath:
            path: /proc/sys/net
            type: Directory
---
# A port without an address, for virtual machines.
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: vms
  namespace: default
  labels:
    app.kubernetes.io/name: weft-vms
spec:
  config: |-
    {"cniVersion": "1.0.0", "name": "vms", "type": "weft-cni", "network": "vms",
     "capabilities": {"mac": true}, "ipam": {}}
---
# A port with an address of the network's range, for pods.
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: vms-ipam
  namespace: default
  labels:
    app.kubernetes.io/name: weft-vms
spec:
  config: |-
    {"cniVersion": "1.0.0", "name": "vms-ipam", "type": "weft-cni", "network": "vms",
     "capabilities": {"ips": true, "mac": true}}
