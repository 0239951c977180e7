{{- /*
Conversions of values. Helm reads YAML 1.1, and turns each number of a file into a float.
With --reuse-values, the values that an earlier chart did not have are nil.
*/ -}}

{{- /* (list NAME VALUE): the value as text. Fails where YAML has visibly changed it. */}}
{{- define "weft.text" }}
  {{- $name := first . }}
  {{- $value := last . }}
  {{- $remedy := "put it in quotes, or use --set-string" }}
  {{- if kindIs "bool" $value }}
    {{- fail (printf "%s must be text, but YAML reads it as the boolean %v: %s" $name $value $remedy) }}
  {{- else if kindIs "float64" $value }}
    {{- /* A float holds 15 digits exactly. */}}
    {{- if not (regexMatch "^-?[0-9]{1,15}$" (toJson $value)) }}
      {{- fail (printf "%s must be text, but YAML reads it as a number and may drop digits: %s" $name $remedy) }}
    {{- end }}
    {{- toJson $value }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- $value }}
  {{- end }}
{{- end }}

{{- /* (list NAME VALUE): "on" or nothing. */}}
{{- define "weft.switch" }}
  {{- $text := last . | default "off" | toString | trim | lower }}
  {{- if has $text (list "on" "true" "yes" "1") }}
    {{- "on" }}
  {{- else if not (has $text (list "off" "false" "no" "0")) }}
    {{- fail (printf "invalid %s %q: use true or false" (first .) $text) }}
  {{- end }}
{{- end }}

{{- /* (list NAME VALUES TARGET): writes a map of texts into TARGET. null removes an entry. */}}
{{- define "weft.setTexts" }}
  {{- $name := first . }}
  {{- $target := last . }}
  {{- range $key, $value := index . 1 | default dict }}
    {{- if kindIs "invalid" $value }}
      {{- $_ := unset $target $key }}
    {{- else }}
      {{- $_ := set $target $key (include "weft.text" (list (print $name "." $key) $value)) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* A quantity of Kubernetes, such as 64Mi, as a number. */}}
{{- define "weft.quantity" }}
  {{- $text := toString . }}
  {{- $unit := regexFind "[a-zA-Z]*$" $text }}
  {{- $units := dict "" 1 "n" 1e-9 "u" 1e-6 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
    "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
  {{- mulf (trimSuffix $unit $text) (get $units $unit) }}
{{- end }}
