{{- /* The password in the values, for the Secret weft. */}}
{{- define "weft.password" }}
  {{- $variable := (.Values.settings | default dict).WEFT_PASSWORD }}
  {{- $password := include "weft.text" (list "password" .Values.password)
    | default (include "weft.text" (list "settings.WEFT_PASSWORD" $variable)) }}
  {{- if $password }}
    {{- $lines := include "weft.passwordLines" $password | fromJsonArray }}
    {{- if not (has (len $lines) (list 1 2)) }}
      {{- fail (printf "password has %d lines with text: write the password, and at most one other below it" (len $lines)) }}
    {{- end }}
    {{- range $lines }}
      {{- if gt (len .) 1024 }}{{ fail "password is too long: use at most 1024 bytes" }}{{ end }}
    {{- end }}
  {{- end }}
  {{- $password }}
{{- end }}

{{- /* The passwords in a text as a router reads them, as JSON. */}}
{{- define "weft.passwordLines" }}
  {{- $lines := list }}
  {{- range splitList "\n" . }}{{ $lines = append $lines (trimPrefix "\ufeff" . | trim) }}{{ end }}
  {{- compact $lines | uniq | toJson }}
{{- end }}

{{- /* The name and key of the Secret that the routers mount, as JSON. Empty if they mount none. */}}
{{- define "weft.passwordSecret" }}
  {{- $password := include "weft.password" . }}
  {{- $name := include "weft.text" (list "existingSecret" .Values.existingSecret) }}
  {{- $key := include "weft.text" (list "existingSecretKey" .Values.existingSecretKey) }}
  {{- if and $password $name }}
    {{- fail "password and existingSecret are both set: remove one, as with --set password=\"\"" }}
  {{- else if $name }}
    {{- dict "name" $name "key" ($key | default "password") | toJson }}
  {{- else if $key }}
    {{- fail "existingSecretKey has no effect without existingSecret: set both, or neither" }}
  {{- else if $password }}
    {{- dict "name" (include "weft.name" $) "key" "password" | toJson }}
  {{- else }}
    {{- "{}" }}
  {{- end }}
{{- end }}

{{- /* (list ROOT NAME KEY): a value of a Secret in the cluster. */}}
{{- define "weft.liveSecret" }}
  {{- get ((lookup "v1" "Secret" (include "weft.namespace" (first .)) (index . 1)).data | default dict) (last .) | b64dec }}
{{- end }}

{{- /*
"yes" if the running routers and the new ones would refuse each other. A rolling update would then
stop at its first node. Fails if the new routers would have no password. Empty without a cluster,
as in `helm template`.
*/}}
{{- define "weft.passwordSplits" }}
  {{- with lookup "apps/v1" "DaemonSet" (include "weft.namespace" $) (include "weft.name" $) }}
    {{- $own := "" }}
    {{- range .spec.template.spec.volumes }}
      {{- if eq .name "password" }}
        {{- $own = include "weft.liveSecret" (list $ .secret.secretName (first .secret.items).key) }}
      {{- end }}
    {{- end }}
    {{- $settings := (lookup "v1" "ConfigMap" (include "weft.namespace" $) (print (include "weft.name" $) "-settings")).data | default dict }}
    {{- $own = $own | default (include "weft.liveSecret" (list $ (include "weft.name" $) "password")) | default $settings.WEFT_PASSWORD }}
    {{- $generated := list $ ($settings.WEFT_PASSWORD_SECRET | default (print (include "weft.name" $) "-password")) "password" }}
    {{- $old := $own | default (include "weft.liveSecret" $generated) }}

    {{- $new := include "weft.password" $ }}
    {{- $secret := include "weft.passwordSecret" $ | fromJson }}
    {{- if not $new }}
      {{- /* Routers that mount no Secret read the Secret weft. Helm deletes it if the chart made it. */}}
      {{- $name := $secret.name | default (include "weft.name" $) }}
      {{- $release := dig "metadata" "annotations" "meta.helm.sh/release-name" "" (lookup "v1" "Secret" (include "weft.namespace" $) $name) }}
      {{- if not (and (eq $name (include "weft.name" $)) (eq $release $.Release.Name)) }}
        {{- $new = include "weft.liveSecret" (list $ $name ($secret.key | default "password")) }}
      {{- end }}
      {{- if and $secret (not $new) }}
        {{- fail (printf "existingSecret: %s has no Secret %s of yours with the key %s: create it first" (include "weft.namespace" $) $secret.name $secret.key) }}
      {{- end }}
    {{- end }}

    {{- $transition := (include "weft.settings" $ | fromJson).WEFT_PASSWORD_TRANSITION }}
    {{- $transition = include "weft.switch" (list "settings.WEFT_PASSWORD_TRANSITION" $transition) }}
    {{- $old = include "weft.passwordLines" $old | fromJsonArray }}
    {{- $new = include "weft.passwordLines" $new | fromJsonArray }}
    {{- if and $old $new }}
      {{- if not (and (has (first $old) $new) (has (first $new) $old)) }}yes{{ end }}
    {{- else if $transition }}
    {{- else if $new }}
      {{- "yes" }}
    {{- else if $own }}
      {{- fail "the routers have a password of yours, and these values have none: add --reuse-values, or set password or existingSecret. To stop using a password, see \"The first password of a running cluster\" in docs/install.md" }}
    {{- end }}
  {{- end }}
{{- end }}
