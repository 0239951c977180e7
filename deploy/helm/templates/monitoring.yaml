{{- /* The objects of deploy/monitoring. */ -}}
{{- $monitoring := .Values.monitoring | default dict }}
{{- if include "weft.switch" (list "monitoring.enabled" $monitoring.enabled) }}
{{- if include "weft.secondNetwork" . }}
  {{- fail "monitoring.enabled is only for the pod network: with secondNetwork, set settings.WEFT_METRICS_ADDRESS and scrape that" }}
{{- end }}
{{- $labels := dict }}
{{- include "weft.setTexts" (list "monitoring.labels" $monitoring.labels $labels) }}
{{- $address := (include "weft.settings" . | fromJson).WEFT_METRICS_ADDRESS | default "" | trim }}
{{- if and $address (not (regexMatch ":[0-9]+$" $address)) }}
  {{- fail (printf "monitoring.enabled needs metrics, but settings.WEFT_METRICS_ADDRESS is %q: remove one of them" $address) }}
{{- end }}
{{- range list "scrape.yaml" "alerts.yaml" }}
{{- range splitList "\n---\n" (include "weft.file" (list $ (print "monitoring/" .))) }}
{{- $object := fromYaml . }}
{{- include "weft.setNamespace" (list $ $object) }}
{{- $_ := set $object.metadata "labels" (merge $object.metadata.labels $labels) }}
{{- if and $address (eq $object.kind "Service") }}
  {{- $_ := set (first $object.spec.ports) "port" (splitList ":" $address | last | atoi) }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft-dashboard
  namespace: {{ include "weft.namespace" $ | quote }}
  labels:
    grafana_dashboard: "1"
data:
  weft-dashboard.json: |
    {{- include "weft.file" (list . "monitoring/weft-dashboard.json") | nindent 4 }}
{{- end }}
