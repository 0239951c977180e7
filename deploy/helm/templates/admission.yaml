{{- /* deploy/admission.yaml for this release's account. Its name differs, so that both can exist. */ -}}
{{- $switch := .Values.admissionPolicy }}
{{- if or (kindIs "invalid" $switch) (eq (toString $switch) "") }}
  {{- $switch = .Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy" }}
{{- end }}
{{- if include "weft.switch" (list "admissionPolicy" $switch) }}
{{- $account := include "weft.name" . }}
{{- $namespace := include "weft.namespace" . }}
{{- $name := print $account "." $namespace }}
{{- range splitList "\n---\n" (include "weft.file" (list . "admission.yaml")) }}
{{- $object := fromYaml . }}
{{- $_ := set $object "metadata" (dict "name" $name "labels" (dict "app.kubernetes.io/name" $account)) }}
{{- with $object.spec.matchConditions }}
  {{- $_ := set (first .) "expression" (printf "request.userInfo.username == 'system:serviceaccount:%s:%s'" $namespace $account) }}
{{- else }}
  {{- $_ := set $object.spec "policyName" $name }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}
{{- end }}
