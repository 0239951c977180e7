{{- /* The objects of the manifest for kubectl, changed by the values. */ -}}
{{- include "weft.keepsNetwork" . }}
{{- $settings := include "weft.settings" . | fromJson }}
{{- range splitList "\n---\n" (include "weft.manifest" .) }}
{{- $object := fromYaml . }}
{{- include "weft.setNamespace" (list $ $object) }}
{{- if eq $object.kind "ConfigMap" }}
  {{- $live := dig "data" "WEFT_RANGE" "" (lookup "v1" "ConfigMap" (include "weft.namespace" $) (print (include "weft.name" $) "-settings")) }}
  {{- /* The routers keep this one without a setting. */}}
  {{- $default := ternary "10.32.0.0/12" "" (eq (include "weft.name" $) "weft") }}
  {{- if and $live (ne $live $default) (not ($.Values.settings | default dict).WEFT_RANGE) }}
    {{- fail (printf "the cluster has the range %s, and these values have none: add --reuse-values, or set settings.WEFT_RANGE" $live) }}
  {{- end }}
  {{- $_ := set $object "data" $settings }}
{{- else if eq $object.kind "Role" }}
  {{- range $object.rules }}
    {{- if and (has "secrets" .resources) (has "patch" .verbs) $settings.WEFT_PASSWORD_SECRET }}
      {{- $_ := set . "resourceNames" (append .resourceNames $settings.WEFT_PASSWORD_SECRET | uniq) }}
    {{- end }}
  {{- end }}
{{- else if eq $object.kind "DaemonSet" }}
  {{- $template := $object.spec.template }}
  {{- $annotations := dict }}
  {{- include "weft.setTexts" (list "annotations" $.Values.annotations $annotations) }}
  {{- with $annotations }}{{ $_ := set $object.metadata "annotations" . }}{{ end }}
  {{- include "weft.setTexts" (list "podAnnotations" $.Values.podAnnotations $template.metadata.annotations) }}
  {{- range list "Image" "Nodes" "Labels" "Volumes" "Resources" "Settings" "Password" "UpdateStrategy" "DropReasons" }}
    {{- include (print "weft.set" .) (list $ $object) }}
  {{- end }}
  {{- if include "weft.switch" (list "privileged" $.Values.privileged) }}
    {{- $security := dict "privileged" true "readOnlyRootFilesystem" true }}
    {{- $_ := set (first $template.spec.containers) "securityContext" $security }}
  {{- end }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}
{{- with include "weft.password" . }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "weft.name" $ }}
  namespace: {{ include "weft.namespace" $ | quote }}
  labels:
    app.kubernetes.io/name: {{ include "weft.name" $ }}
stringData:
  password: {{ quote . }}
{{- end }}
