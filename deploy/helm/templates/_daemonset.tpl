{{- /* Each template here gets (list ROOT DAEMONSET), and changes the manifest's DaemonSet. */ -}}

{{- define "weft.setImage" }}
  {{- $values := (first .).Values }}
  {{- $pod := (last .).spec.template.spec }}
  {{- $given := $values.image | default dict }}
  {{- $default := (first $pod.containers).image }}
  {{- $repository := $given.repository | default (regexReplaceAll ":[^:]*$" $default "") }}
  {{- if not (regexMatch "^([^/@\\s]+/)*[a-z0-9._-]+(@sha256)?$" $repository) }}
    {{- fail (printf "invalid image.repository %q: write only the name, and the rest in image.tag or image.digest" $repository) }}
  {{- end }}
  {{- $tag := include "weft.text" (list "image.tag" $given.tag) | default (splitList ":" $default | last) }}
  {{- if not (regexMatch "^\\w[\\w.-]{0,127}(@sha256:[0-9a-f]{64})?$" $tag) }}
    {{- fail (printf "invalid image.tag %q: use letters, digits, _, . and -. A digest goes in image.digest" $tag) }}
  {{- end }}
  {{- $image := print $repository ":" $tag }}
  {{- with $given.digest }}{{ $image = print (splitList "@" $image | first) "@" . }}{{ end }}
  {{- range concat $pod.initContainers $pod.containers }}
    {{- $_ := set . "image" $image }}
    {{- $_ := set . "imagePullPolicy" ($given.pullPolicy | default .imagePullPolicy) }}
  {{- end }}
  {{- $secrets := list }}
  {{- range $values.imagePullSecrets | default list }}
    {{- $name := . }}
    {{- if kindIs "map" . }}{{ $name = .name }}{{ end }}
    {{- with include "weft.text" (list "imagePullSecrets" $name) }}
      {{- $secrets = append $secrets (dict "name" .) }}
    {{- end }}
  {{- end }}
  {{- with $secrets }}{{ $_ := set $pod "imagePullSecrets" . }}{{ end }}
{{- end }}

{{- define "weft.setNodes" }}
  {{- $values := (first .).Values }}
  {{- $pod := (last .).spec.template.spec }}
  {{- include "weft.setTexts" (list "nodeSelector" $values.nodeSelector $pod.nodeSelector) }}
  {{- with $values.affinity }}{{ $_ := set $pod "affinity" . }}{{ end }}
  {{- with include "weft.text" (list "priorityClassName" $values.priorityClassName) }}
    {{- $_ := set $pod "priorityClassName" . }}
  {{- end }}
  {{- with $values.tolerations }}
    {{- $tolerations := list }}
    {{- range . }}
      {{- $toleration := dict }}
      {{- include "weft.setTexts" (list "tolerations" (omit . "tolerationSeconds") $toleration) }}
      {{- if not (kindIs "invalid" .tolerationSeconds) }}
        {{- $_ := set $toleration "tolerationSeconds" (int64 .tolerationSeconds) }}
      {{- end }}
      {{- $tolerations = append $tolerations $toleration }}
    {{- end }}
    {{- /* A new node keeps some of these until it has a network. The control plane needs one too. */}}
    {{- range list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable"
      "node.kubernetes.io/network-unavailable" "node.cloudprovider.kubernetes.io/uninitialized"
      "node.cluster.x-k8s.io/uninitialized" "node-role.kubernetes.io/control-plane"
      "node-role.kubernetes.io/master" "node-role.kubernetes.io/etcd" "CriticalAddonsOnly" }}
      {{- $tolerations = append $tolerations (dict "key" . "operator" "Exists") }}
    {{- end }}
    {{- $_ := set $pod "tolerations" (uniq $tolerations) }}
  {{- end }}
  {{- $cni := $values.cni | default dict }}
  {{- range $volume := $pod.volumes }}
    {{- with get (dict "cni-bin" $cni.binDir "cni-conf" $cni.confDir) $volume.name }}
      {{- $_ := set $volume.hostPath "path" . }}
    {{- end }}
  {{- end }}
{{- end }}

{{- define "weft.setLabels" }}
  {{- $labels := (last .).spec.template.metadata.labels }}
  {{- include "weft.setTexts" (list "podLabels" (first .).Values.podLabels $labels) }}
  {{- if ne (get $labels "app.kubernetes.io/name") (last .).metadata.name }}
    {{- fail "podLabels changes app.kubernetes.io/name, which selects the routers: remove it" }}
  {{- end }}
{{- end }}

{{- define "weft.setVolumes" }}
  {{- $values := (first .).Values }}
  {{- $pod := (last .).spec.template.spec }}
  {{- $router := first $pod.containers }}
  {{- $_ := set $pod "volumes" (concat $pod.volumes ($values.extraVolumes | default list)) }}
  {{- $names := list "password" }}
  {{- range $pod.volumes }}
    {{- if has .name $names }}{{ fail (printf "extraVolumes: the name %s is taken: choose another name" .name) }}{{ end }}
    {{- $names = append $names .name }}
  {{- end }}
  {{- range $values.extraVolumeMounts | default list }}
    {{- if not (has .name $names) }}{{ fail (printf "extraVolumeMounts: there is no volume %s: add it to extraVolumes" .name) }}{{ end }}
    {{- $_ := set $router "volumeMounts" (append $router.volumeMounts .) }}
  {{- end }}
{{- end }}

{{- define "weft.setResources" }}
  {{- $given := (first .).Values.resources | default dict }}
  {{- $resources := (first (last .).spec.template.spec.containers).resources }}
  {{- $_ := set $resources "limits" dict }}
  {{- range $kind := list "limits" "requests" }}
    {{- if kindIs "invalid" (get $given $kind) }}{{ $_ := set $resources $kind dict }}{{ end }}
    {{- range $name, $quantity := get $given $kind | default dict }}
      {{- if kindIs "invalid" $quantity }}
        {{- $_ := unset (get $resources $kind) $name }}
      {{- else }}
        {{- $_ := set (get $resources $kind) $name $quantity }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- with $resources.limits.memory }}
    {{- if lt (include "weft.quantity" . | float64) 1e6 }}
      {{- fail (printf "resources.limits.memory is %v, which is less than a megabyte: write a unit, as in 256Mi" .) }}
    {{- end }}
  {{- end }}
  {{- /* Kubernetes refuses a request above the limit. */}}
  {{- range $name, $limit := $resources.limits }}
    {{- $request := get $resources.requests $name | default 0 }}
    {{- if gt (include "weft.quantity" $request | float64) (include "weft.quantity" $limit | float64) }}
      {{- if hasKey ($given.requests | default dict) $name }}
        {{- fail (printf "resources.requests.%s is %v, above the limit of %v: lower it, or raise the limit" $name $request $limit) }}
      {{- end }}
      {{- $_ := set $resources.requests $name $limit }}
    {{- end }}
  {{- end }}
  {{- range $kind := list "limits" "requests" }}
    {{- if not (get $resources $kind) }}{{ $_ := unset $resources $kind }}{{ end }}
  {{- end }}
{{- end }}

{{- define "weft.setSettings" }}
  {{- $root := first . }}
  {{- $template := (last .).spec.template }}
  {{- $settings := include "weft.settings" $root }}
  {{- if $root.Values.settings }}
    {{- /* Restarts the routers when a setting changes. */}}
    {{- $_ := set $template.metadata.annotations "checksum/settings" (sha256sum $settings) }}
  {{- end }}
  {{- if regexMatch "^(?i:off|false|no|0)$" (get (fromJson $settings) "WEFT_SHORTCUT" | trim) }}
    {{- $capabilities := (first $template.spec.containers).securityContext.capabilities }}
    {{- $_ := set $capabilities "add" (without $capabilities.add "BPF") }}
  {{- end }}
  {{- if (fromJson $settings).WEFT_MIGRATE_FROM }}
    {{- /* The router deletes the old network's plugins at the end. */}}
    {{- range (first $template.spec.containers).volumeMounts }}
      {{- if eq .name "cni-bin" }}{{ $_ := unset . "readOnly" }}{{ end }}
    {{- end }}
  {{- end }}
  {{- with (fromJson $settings).WEFT_HEALTH_ADDRESS }}
    {{- $host := regexReplaceAll ":[0-9]+$" (trim .) "" | trimAll "[]" }}
    {{- $port := splitList ":" (trim .) | last | atoi }}
    {{- $router := first $template.spec.containers }}
    {{- range list $router.livenessProbe $router.readinessProbe }}
      {{- if not (has $host (list "0.0.0.0" "::")) }}{{ $_ := set .httpGet "host" $host }}{{ end }}
      {{- $_ := set .httpGet "port" $port }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /*
The password is a mounted file instead of a variable, because routers reload a file. So all of them
get to the same password even where the chart cannot look at the cluster, as in a rollback.
*/}}
{{- define "weft.setPassword" }}
  {{- $root := first . }}
  {{- $template := (last .).spec.template }}
  {{- $pod := $template.spec }}
  {{- $router := first $pod.containers }}
  {{- with include "weft.passwordSecret" $root | fromJson }}
    {{- $env := list (dict "name" "WEFT_PASSWORD_FILE" "value" "/etc/weft-password/password") }}
    {{- range $router.env }}
      {{- if ne .name "WEFT_PASSWORD" }}{{ $env = append $env . }}{{ end }}
    {{- end }}
    {{- $_ := set $router "env" $env }}
    {{- $mount := dict "name" "password" "mountPath" "/etc/weft-password" "readOnly" true }}
    {{- $_ := set $router "volumeMounts" (append $router.volumeMounts $mount) }}
    {{- $secret := dict "secretName" .name "defaultMode" 0400 "items" (list (dict "key" .key "path" "password")) }}
    {{- $_ := set $pod "volumes" (append $pod.volumes (dict "name" "password" "secret" $secret)) }}
  {{- end }}
  {{- with include "weft.password" $root }}
    {{- /* Restarts the routers. Whoever may read pods sees it, so the hash is a slow one: scrypt. */}}
    {{- $hash := derivePassword 1 "maximum" . "weft" "checksum" | sha256sum }}
    {{- $_ := set $template.metadata.annotations "checksum/password" $hash }}
  {{- end }}
{{- end }}

{{- /*
(list ROOT LIVE NEW): "yes" if the two DaemonSets differ in their directories, or in settings that are
not about the password. A setting that only kubectl has changed leaves the checksum as it is.
*/}}
{{- define "weft.changesNodes" }}
  {{- $live := (lookup "v1" "ConfigMap" (include "weft.namespace" (first .)) (print (include "weft.name" (first .)) "-settings")).data | default dict }}
  {{- $settings := list }}
  {{- range list $live (include "weft.settings" (first .) | fromJson) }}
    {{- $settings = append $settings (omit . "WEFT_PASSWORD" "WEFT_PASSWORD_SECRET" "WEFT_PASSWORD_TRANSITION" | toJson) }}
  {{- end }}
  {{- $checksums := list }}
  {{- $directories := list }}
  {{- range rest . }}
    {{- $checksums = append $checksums (dig "metadata" "annotations" "checksum/settings" "" .spec.template) }}
    {{- $paths := list }}
    {{- range .spec.template.spec.volumes }}{{ $paths = append $paths (dig "hostPath" "path" "" .) }}{{ end }}
    {{- $directories = append $directories (compact $paths | sortAlpha | toJson) }}
  {{- end }}
  {{- if or (rest (uniq $directories)) (and (rest (uniq $checksums)) (rest (uniq $settings))) }}yes{{ end }}
{{- end }}

{{- define "weft.setUpdateStrategy" }}
  {{- $root := first . }}
  {{- $spec := (last .).spec }}
  {{- $given := $root.Values.updateStrategy | default dict }}
  {{- $rolling := $given.rollingUpdate | default dict }}
  {{- $none := list "0" "0%" }}
  {{- $isManual := eq ($given.type | default "") "OnDelete" }}
  {{- $surges := not (has ($rolling.maxSurge | default 0 | toString) $none) }}
  {{- if and (not $isManual) (kindIs "invalid" $rolling.maxSurge) }}
    {{- $surges = has ($rolling.maxUnavailable | default 0 | toString) $none }}
  {{- end }}
  {{- if and $surges (not (has ($rolling.maxUnavailable | default 0 | toString) $none)) }}
    {{- fail "updateStrategy.rollingUpdate has both maxSurge and maxUnavailable: set one of them to 0" }}
  {{- else if and (not $surges) (has (toString $rolling.maxUnavailable) $none) }}
    {{- fail "updateStrategy.rollingUpdate.maxUnavailable is 0: raise it, or set maxSurge" }}
  {{- end }}
  {{- $most := ternary $rolling.maxSurge $rolling.maxUnavailable $surges | default $spec.updateStrategy.rollingUpdate.maxUnavailable }}
  {{- if not (hasSuffix "%" (toString $most)) }}{{ $most = int $most }}{{ end }}
  {{- if include "weft.passwordSplits" $root }}
    {{- $steps := "or change it in three steps, see \"Change the password with Helm\" in docs/install.md" }}
    {{- $live := lookup "apps/v1" "DaemonSet" (include "weft.namespace" $root) (include "weft.name" $root) }}
    {{- if $isManual }}
      {{- fail (print "a new password restarts all routers at once, which updateStrategy OnDelete forbids: add --set updateStrategy.type=RollingUpdate, " $steps) }}
    {{- else if ne (first $live.spec.template.spec.containers).image (first $spec.template.spec.containers).image }}
      {{- fail (print "a new password restarts all routers at once, which is not safe with a new image: first upgrade with the password that is now in the cluster's Secret, " $steps) }}
    {{- else if include "weft.changesNodes" (list $root $live (last .)) }}
      {{- fail (print "a new password restarts all routers at once, which is not safe while settings or cni change: add --reuse-values and change those in another upgrade, " $steps) }}
    {{- end }}
    {{- $most = "100%" }}
  {{- end }}
  {{- $_ := set $spec.updateStrategy.rollingUpdate "maxUnavailable" $most }}
  {{- if $surges }}
    {{- /* As deploy/surge.yaml. */}}
    {{- $router := first $spec.template.spec.containers }}
    {{- /* The first router with a new password would fail its trial. */}}
    {{- if not (include "weft.passwordSplits" $root) }}
      {{- $_ := set $spec.updateStrategy "rollingUpdate" (dict "maxUnavailable" 0 "maxSurge" $most) }}
    {{- end }}
    {{- $_ := set $spec "minReadySeconds" 0 }}
    {{- $started := dict "command" (list (first $router.command) "started") }}
    {{- $_ := set $router "startupProbe" (dict "exec" $started "periodSeconds" 1 "timeoutSeconds" 15 "failureThreshold" 900) }}
    {{- $_ := set $router "command" (append $router.command "--replace") }}
    {{- $_ := set $router.readinessProbe "failureThreshold" 12 }}
  {{- end }}
  {{- if $isManual }}{{ $_ := set $spec "updateStrategy" (dict "type" "OnDelete") }}{{ end }}
{{- end }}

{{- define "weft.setDropReasons" }}
  {{- if include "weft.switch" (list "dropReasons" (first .).Values.dropReasons) }}
    {{- $pod := (last .).spec.template.spec }}
    {{- $router := first $pod.containers }}
    {{- $server := pick $router "image" "imagePullPolicy" "terminationMessagePolicy" "envFrom" }}
    {{- $_ := set $server "name" "drop-reasons" }}
    {{- $_ := set $server "command" (list (first $router.command) "trace" "--serve") }}
    {{- /* The socket of an additional network has another path. */}}
    {{- $env := list }}
    {{- range $router.env }}
      {{- if has .name (list "WEFT_NETWORK" "WEFT_SOCKET") }}{{ $env = append $env . }}{{ end }}
    {{- end }}
    {{- with $env }}{{ $_ := set $server "env" . }}{{ end }}
    {{- range $router.volumeMounts }}
      {{- if eq .name "run" }}{{ $_ := set $server "volumeMounts" (list .) }}{{ end }}
    {{- end }}
    {{- $capabilities := dict "drop" (list "ALL") "add" (list "BPF" "PERFMON") }}
    {{- $_ := set $server "securityContext" (dict "capabilities" $capabilities "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true) }}
    {{- $_ := set $server "resources" (dict "requests" (dict "cpu" "1m" "memory" "16Mi")) }}
    {{- $_ := set $pod "containers" (append $pod.containers $server) }}
  {{- end }}
{{- end }}
