{{- /* The name of the second network. Empty for the cluster's pod network. */}}
{{- define "weft.secondNetwork" }}
  {{- $name := include "weft.text" (list "secondNetwork" .Values.secondNetwork) | trim | lower }}
  {{- $isValid := and (regexMatch "^[a-z][a-z0-9]*(-[a-z0-9]+)*$" $name) (le (len $name) 32) }}
  {{- /* Names of the pod network's objects, switches, and those that the router refuses. */}}
  {{- $taken := "weft settings password dashboard uninstall true on yes bridge container default host none ns pasta podman private slirp4netns tap vx" }}
  {{- $isTaken := or (has $name (splitList " " $taken)) (hasSuffix "-vx" $name) }}
  {{- if and $name (or $isTaken (not $isValid)) }}
    {{- fail (printf "invalid secondNetwork %q: choose a name such as vms, of up to 32 letters, digits and hyphens, with a letter first" $name) }}
  {{- end }}
  {{- $name }}
{{- end }}

{{- /* The name of the DaemonSet, with which those of the other objects begin. */}}
{{- define "weft.name" }}
  {{- list "weft" (include "weft.secondNetwork" .) | compact | join "-" }}
{{- end }}

{{- /* The routers' namespace. That of the release has no effect on it. */}}
{{- define "weft.namespace" }}
  {{- $name := include "weft.text" (list "namespace" .Values.namespace) | trim | default "kube-system" }}
  {{- if not (regexMatch "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$" $name) }}
    {{- fail (printf "invalid namespace %q: use up to 63 lower-case letters, digits and hyphens" $name) }}
  {{- end }}
  {{- $name }}
{{- end }}

{{- /* (list ROOT OBJECT): moves an object and its subjects from kube-system to that namespace. */}}
{{- define "weft.setNamespace" }}
  {{- range append ((last .).subjects | default list) (last .).metadata }}
    {{- if eq (get . "namespace") "kube-system" }}{{ $_ := set . "namespace" (include "weft.namespace" (first $)) }}{{ end }}
  {{- end }}
{{- end }}

{{- /* The manifest for kubectl. A second network gets its name, and a port that follows from it. */}}
{{- define "weft.manifest" }}
  {{- with include "weft.secondNetwork" . }}
    {{- $text := include "weft.file" (list $ "second-network.yaml") | replace "27034" (toString (add 26783 (mod (adler32sum .) 997))) }}
    {{- $text | replace ": vms\n" ": \"vms\"\n" | replace "vms" . }}
  {{- else }}
    {{- include "weft.file" (list . "weft.yaml") }}
  {{- end }}
{{- end }}

{{- /* Fails if an upgrade would remove the release's network, and install another one. */}}
{{- define "weft.keepsNetwork" }}
  {{- if .Release.IsUpgrade }}
    {{- $names := list }}
    {{- range (lookup "apps/v1" "DaemonSet" "" "").items }}
      {{- $of := .metadata.annotations | default dict }}
      {{- $isOwn := and (eq (get $of "meta.helm.sh/release-name") $.Release.Name) (eq (get $of "meta.helm.sh/release-namespace") $.Release.Namespace) }}
      {{- $isRouter := eq (first .spec.template.spec.containers).name "weft" }}
      {{- if and $isOwn $isRouter }}
        {{- $names = append $names .metadata.name }}
        {{- if ne .metadata.namespace (include "weft.namespace" $) }}
          {{- fail (printf "the routers cannot move to the namespace %s, because their password and record are in %s: add --set namespace=%[2]s" (include "weft.namespace" $) .metadata.namespace) }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- if and $names (not (has (include "weft.name" .) $names)) }}
      {{- fail (printf "this release has the network %s, and these values have %s: add --reuse-values, or install another release" (first $names) (include "weft.name" .)) }}
    {{- end }}
  {{- end }}
{{- end }}
