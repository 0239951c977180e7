{{- /* The cluster's pod CIDR is in kube-system, wherever the routers run. */ -}}
{{- if and (ne (include "weft.namespace" .) "kube-system") (not (include "weft.secondNetwork" .)) }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: "weft:pod-cidr", namespace: kube-system, labels: {app.kubernetes.io/name: weft}}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [kube-proxy, kubeadm-config], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: "weft:pod-cidr", namespace: kube-system, labels: {app.kubernetes.io/name: weft}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "weft:pod-cidr"}
subjects:
  - {kind: ServiceAccount, name: weft, namespace: {{ include "weft.namespace" . | quote }} }
{{- end }}
