# kubectl apply -k deploy, or as a base of one's own:
#
#   resources: [path/to/deploy]
#   images: [{name: weft, newName: registry.example/weft, newTag: 0.5.0}]
#   patches:
#     - patch: |-
#         {apiVersion: v1, kind: ConfigMap, metadata: {name: weft-settings, namespace: kube-system},
#          data: {WEFT_RANGE: 10.80.0.0/12}}
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - weft.yaml
  # Needs Kubernetes 1.30.
  - admission.yaml
