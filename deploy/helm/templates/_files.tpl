{{- /* A file that is copied from deploy. Takes (list $ PATH). Helm reads a missing file as empty. */}}
{{- define "weft.file" }}
  {{- $path := last . }}
  {{- (first .).Files.Get $path | replace "\r\n" "\n" | required (printf "the chart lacks its file %s: copy it from deploy/%s" $path $path) }}
{{- end }}
