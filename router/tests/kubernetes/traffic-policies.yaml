# Servers accept the clients, the confined pods, and the machine outside the cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: servers, namespace: weft-test}
spec:
  podSelector:
    matchLabels: {app: server}
  ingress:
    - from:
        - podSelector:
            matchExpressions: [{key: app, operator: In, values: [client, confined]}]
        - ipBlock: {cidr: 10.200.0.254/32}
        - ipBlock: {cidr: "fd20::fe/128"}
      ports: [{port: 8080, protocol: TCP}, {port: 8080, protocol: UDP}]
---
# Confined pods may only call the first server, and DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: confined, namespace: weft-test}
spec:
  podSelector:
    matchLabels: {app: confined}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels: {name: server1}
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
      ports: [{port: 53, protocol: UDP}]
