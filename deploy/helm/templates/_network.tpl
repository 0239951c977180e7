{{- /* The name of the second network. Empty for the cluster's pod network. */}}
{{- define "weft.secondNetwork" }}
  {{- $name := include "weft.text" (list "secondNetwork" .Values.secondNetwork) | trim | lower }}
  {{- $isValid := and (regexMatch "^[a-z][a-z0-9]*(-[a-z0-9]+)*$" $name) (le (len $name) 32) }}
  {{- /* These would be the names of the pod network's objects, or are no name at all. */}}
  {{- $isTaken := has $name (list "weft" "settings" "password" "dashboard" "uninstall" "true" "on" "yes") }}
  {{- if and $name (or $isTaken (not $isValid)) }}
    {{- fail (printf "invalid secondNetwork %q: choose a name such as vms, of up to 32 letters, digits and hyphens" $name) }}
  {{- end }}
  {{- $name }}
{{- end }}

{{- /* The name of the DaemonSet, with which those of the other objects begin. */}}
{{- define "weft.name" }}
  {{- list "weft" (include "weft.secondNetwork" .) | compact | join "-" }}
{{- end }}

{{- /* The manifest for kubectl. A second network gets its name, and a port that follows from it. */}}
{{- define "weft.manifest" }}
  {{- with include "weft.secondNetwork" . }}
    {{- $text := $.Files.Get "second-network.yaml" | replace "27034" (toString (add 26783 (mod (adler32sum .) 997))) }}
    {{- $text | replace ": vms\n" ": \"vms\"\n" | replace "vms" . }}
  {{- else }}
    {{- .Files.Get "weft.yaml" }}
  {{- end }}
{{- end }}
