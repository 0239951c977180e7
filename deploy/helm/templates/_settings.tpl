{{- /* The variables of docs/settings.md, without WEFT_. */}}
{{- define "weft.settingNames" -}}
NAME PEER NO_DISCOVERY ROAMING VTEP CONN_LIMIT KUBERNETES NODE_ADDRESS RANGE IPAM_DEFAULT_SUBNET
IPAM_HOLD_DOWN IPAM_INIT PASSWORD PASSWORD_FILE PASSWORD_SECRET PASSWORD_TRANSITION ENCRYPTION
ALLOW_ANYONE ALLOW_IDENTITY TRUSTED_SUBNETS REKEY_INTERVAL NETWORK_POLICY POLICIES ADMIN_POLICIES
POLICY_RESOLVERS POLICY_MARKS SPOOF_GUARD MTU
VXLAN_PORT VNI SLEEVE_PORT MASQUERADE MASQUERADE_EXCEPT MIGRATE_FROM ROUTE_TABLE MAC_AGE DATAPATH SHORTCUT QUEUES
EGRESS_ADDRESSES PODS_TO_NODES EGRESS_MARKS OFFLOADS SPIN WORKER_NICE PIN_WORKERS PUBLIC_FAILOVER
NETWORK DOCKER CONTROL_PORT LISTEN METRICS_ADDRESS METRICS_ALL_PEERS HEALTH_ADDRESS BRIDGE TAP SOCKET STATE_DIR
RAISE_NEIGHBOUR_LIMITS CNI_BIN_DIR CNI_CONF_DIR LOG_LEVEL MUTE CONFIG
{{- end }}

{{- /* The settings that the manifest's pod limits: a pattern, and the remedy. */}}
{{- define "weft.settingLimits" -}}
WEFT_NAME: ["^$", "each router has the name of its Node: remove it"]
WEFT_KUBERNETES: ["^(?i:on|true|yes|1)$", "the chart needs it on: remove it"]
WEFT_NETWORK: ["^(?i:weft)$", "set secondNetwork instead"]
WEFT_CNI_BIN_DIR: ["^/opt/cni/bin/?$", "set cni.binDir instead"]
WEFT_CNI_CONF_DIR: ["^/etc/cni/net.d/?$", "set cni.confDir instead"]
WEFT_STATE_DIR: ["^/(var/lib|run)/weft(/|$)", "use a directory in /var/lib/weft, which the pod mounts"]
WEFT_SOCKET: ["^/(var/lib|run)/weft/", "use a path in /run/weft, which the pod mounts"]
WEFT_PASSWORD_FILE: ["^/(var/lib|run)/weft/", "the pod does not mount this file: set password or existingSecret, or add extraVolumeMounts"]
WEFT_CONFIG: ["^/(var/lib|run)/weft/|^/dev/null$", "the pod does not mount this file: put its keys into settings, or add extraVolumeMounts"]
WEFT_HEALTH_ADDRESS: [":[0-9]+$", "kubelet's probes need an address, such as 127.0.0.1:6785"]
{{- end }}

{{- /* The data of the ConfigMap weft-settings, as JSON. */}}
{{- define "weft.settings" }}
  {{- $data := dict }}
  {{- range splitList "\n---\n" (include "weft.manifest" .) }}
    {{- $object := fromYaml . }}
    {{- if eq $object.kind "ConfigMap" }}{{ $data = $object.data }}{{ end }}
  {{- end }}
  {{- $known := regexSplit "\\s" (include "weft.settingNames" .) -1 }}
  {{- $limits := include "weft.settingLimits" . | fromYaml }}
  {{- range $key, $value := .Values.settings | default dict }}
    {{- $name := print "settings." $key }}
    {{- /* Empty text is like null, which --reuse-values can lose. The password is for a Secret. */}}
    {{- if or (kindIs "invalid" $value) (eq (toString $value) "") (eq $key "WEFT_PASSWORD") }}
      {{- $_ := unset $data $key }}
      {{- continue }}
    {{- end }}

    {{- /* Other programs' variables pass, such as HTTPS_PROXY. */}}
    {{- $short := regexReplaceAll "^WEFT_?" (snakecase $key | upper | trimAll "_") "" }}
    {{- if has $short $known }}
      {{- if ne $key (print "WEFT_" $short) }}
        {{- fail (printf "%s is not a setting: write settings.WEFT_%s" $name $short) }}
      {{- end }}
    {{- else if or (hasPrefix "WEFT" (upper $key)) (not (regexMatch "^([A-Z][A-Z0-9_]*|[a-z]+_proxy)$" $key)) }}
      {{- fail (printf "%s is not a setting of docs/settings.md: correct it, or remove it with --set %s=\"\"" $name $name) }}
    {{- end }}

    {{- $text := "" }}
    {{- if kindIs "bool" $value }}
      {{- /* Each setting that accepts false accepts off, but not the reverse. */}}
      {{- $text = hasPrefix "WEFT_" $key | ternary (ternary "on" "off" $value) (toString $value) }}
    {{- else }}
      {{- $items := list }}
      {{- range kindIs "slice" $value | ternary $value (list $value) }}
        {{- $items = append $items (include "weft.text" (list $name .)) }}
      {{- end }}
      {{- $text = join "," $items }}
    {{- end }}
    {{- /* Not the socket: the node's CNI plugin needs it under the same path. */}}
    {{- if has $key (list "WEFT_PASSWORD_FILE" "WEFT_CONFIG" "WEFT_STATE_DIR") }}
      {{- range $.Values.extraVolumeMounts | default list }}
        {{- if hasPrefix (print (clean .mountPath) "/") (print (clean (trim $text)) "/") }}{{ $_ := unset $limits $key }}{{ end }}
      {{- end }}
    {{- end }}
    {{- with get $limits $key }}
      {{- if and $text (not (regexMatch (first .) (trim $text))) }}
        {{- fail (printf "invalid %s %q: %s" $name $text (last .)) }}
      {{- end }}
    {{- end }}
    {{- $_ := set $data $key $text }}
  {{- end }}
  {{- toJson $data }}
{{- end }}
