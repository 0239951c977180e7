# .ci/cluster/networks/daemon knows the label `access` and the ports of the policy `by-label`.
apiVersion: v1
kind: List
items:
  - apiVersion: networking.k8s.io/v1
    kind: NetworkPolicy
    metadata: {name: by-label}
    spec:
      podSelector: &granted {matchLabels: {access: granted}}
      ingress:
        - ports: [{port: 8080}, {port: 8080, protocol: UDP}]
        - ports: [{port: 8081}, {port: 8081, protocol: UDP}]
          from: [{podSelector: *granted}]
  - apiVersion: networking.k8s.io/v1
    kind: NetworkPolicy
    metadata: {name: by-address}
    spec:
      podSelector: {matchLabels: {app: absent}}
      ingress: [{from: [{ipBlock: {cidr: OLD_SUBNET}}]}]
  - apiVersion: v1
    kind: Service
    metadata: {name: web}
    spec:
      type: NodePort
      ipFamilyPolicy: PreferDualStack
      selector: {app: web}
      ports:
        - {name: open-tcp, port: 8080, nodePort: 30080}
        - {name: open-udp, port: 8080, nodePort: 30080, protocol: UDP}
        - {name: guarded-tcp, port: 8081}
        - {name: guarded-udp, port: 8081, protocol: UDP}
  - apiVersion: v1
    kind: Pod
    metadata: {name: bare, labels: {app: bare, access: granted}}
    spec:
      nodeName: node2
      <<: &pod
        # The server ignores SIGTERM, so it serves until a busy kube-proxy has dropped it.
        terminationGracePeriodSeconds: 12
        automountServiceAccountToken: false
      containers:
        - &probe
          name: probe
          image: weft-probe:1
          args: ["8080", "8081"]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
          # The old networks learn a pod's address from its status, and need a moment.
          readinessProbe: {tcpSocket: {port: 8081}, periodSeconds: 1, timeoutSeconds: 5, initialDelaySeconds: 3}
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: web}
    spec:
      replicas: 2
      selector: &web {matchLabels: {app: web}}
      template:
        metadata: {labels: {app: web, access: granted}}
        spec:
          <<: *pod
          containers: [*probe]
          topologySpreadConstraints:
            - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: *web}
  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: web}
    spec: {minAvailable: 1, selector: *web}
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: agent}
    spec:
      selector: {matchLabels: {app: agent}}
      template:
        metadata: {labels: {app: agent, access: granted}}
        spec:
          <<: *pod
          containers:
            - <<: *probe
              ports: [{containerPort: 8080, hostPort: 18080}, {containerPort: 8080, hostPort: 18080, protocol: UDP}]
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: stranger}
    spec:
      selector: {matchLabels: {app: stranger}}
      template:
        metadata: {labels: {app: stranger}}
        spec: {<<: *pod, containers: [*probe]}
