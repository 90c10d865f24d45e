{{- /*
A gateway would get ready without a store's data, and the rollout would go on. So changed stores or mounts must pass the
check. Other starts skip it: it also resolves the registry's names, which a partitioned zone may be unable to do.
*/}}
{{- define "raftreg.startGateway" -}}
stores() { grep '^stores = ' "$ZONEGW_CONFIG"; echo {{ toJson .volumeMounts | sha256sum }}; }
if ! stores | cmp -s - /var/lib/zonegw/checked-stores; then
    [ ! -e /var/lib/zonegw/gateway ] || zonegw config check || exit
    stores >/var/lib/zonegw/checked-stores
fi
exec zonegw serve
{{- end }}

{{- if .Values.zone.enabled }}
{{- $values := .Values.zone }}
{{- $set := dict "root" . "component" "gateway" "values" $values "user" 9292 "program" "zonegw" "count" $values.gateways }}
{{- $name := include "raftreg.name" $set }}
{{- $pods := include "raftreg.pods" $set | fromJsonArray }}
{{- $isGroup := gt (len $pods) 1 }}
{{- $any := include "raftreg.anyAddress" . }}

{{- $endpoints := $values.registryEndpoints | default (include "raftreg.peerUrls" . | fromJsonArray) }}

{{- $raft := dict }}
{{- $api := dict }}
{{- range $pods }}
{{- $_ := set $raft . (printf "%s.%s:9390" . (include "raftreg.domain" $set)) }}
{{- $_ := set $api . (printf "%s.%s:9391" . (include "raftreg.domain" $set)) }}
{{- end }}

{{- /* Not in values.yaml: --reuse-values would leave it out. */}}
{{- $settings := deepCopy (ternary $values.settings (omit $values.settings "group") $isGroup) }}
{{- $images := $settings.images | default dict }}
{{- if and (kindIs "map" $images) (not (hasKey $images "hold_public")) }}
{{- $_ := set $settings "images" (set $images "hold_public" "if-new") }}
{{- end }}

{{- $files := deepCopy $values.files }}
{{- range $pod := $pods }}
{{- /* data_dir is below the top of the volume, which belongs to root. */}}
{{- $own := dict
  "zone" $values.name "gateway" $values.gateway "data_dir" "/var/lib/zonegw/gateway"
  "images" (dict "listen" (print $any ":9292"))
  "interzone" (dict "listen" (print $any ":9293") "advertise" $values.advertise)
  "monitoring" (dict "listen" (print $any ":9294"))
  "registry" (dict "endpoints" $endpoints)
  "tls" (dict "ca" "/etc/zonegw/tls/ca.pem" "cert" "/etc/zonegw/tls/cert.pem" "key" "/etc/zonegw/tls/key.pem") }}
{{- if $isGroup }}
{{- $_ := set $own "group" (dict
  "name" $pod "authority" "/etc/zonegw/group-authority" "directory" "/var/lib/zonegw/group"
  "raft_listen" (print $any ":9390") "api_listen" (print $any ":9391") "raft_peers" $raft "api_peers" $api) }}
{{- end }}
{{- $text := include "raftreg.configuration" (dict "part" "zone" "own" $own "settings" $settings) }}
{{- $_ := set $files (print $pod ".toml") $text }}
{{- end }}

{{- /* A volume for each Secret: Kubernetes stops updating a volume as soon as one of its sources is missing. */}}
{{- $secrets := list (dict "volume" "tls" "path" "tls" "name" (print $name "-tls") "keys" (list "ca.pem" "cert.pem" "key.pem")) }}
{{- $ports := dict "images" 9292 "interzone" 9293 "monitoring" 9294 }}
{{- if $isGroup }}
{{- $secrets = append $secrets (dict "volume" "group" "path" "group-authority" "name" (print $name "-group") "keys" (list "ca.pem" "ca.key")) }}
{{- $ports = merge $ports (dict "group-raft" 9390 "group-api" 9391) }}
{{- end }}
{{- range $secret, $keys := $values.secrets }}
{{- $secrets = append $secrets (dict "volume" (print "secret-" (sha256sum $secret | trunc 12)) "path" (print "secrets/" $secret) "name" $secret "keys" $keys) }}
{{- end }}
{{- $volumes := list }}
{{- $mounts := list }}
{{- range $secrets }}
{{- $volumes = append $volumes (set (include "raftreg.secret" . | fromYaml) "name" .volume) }}
{{- $mounts = append $mounts (dict "name" .volume "mountPath" (print "/etc/zonegw/" .path) "readOnly" true) }}
{{- end }}

{{- /* A stopping gateway finishes its transfers, and may need a minute more. */}}
{{- $stopSeconds := add 90 (get ($values.settings.group | default dict) "drain_max_s" | default 30 | int) }}
{{- $more := dict
  "command" (list "sh" "-c" (include "raftreg.startGateway" $values))
  "ports" $ports "files" $files "volumes" $volumes "mounts" $mounts
  "stopSeconds" $stopSeconds "targetLabels" (dict "job" "zonegw" "zone" $values.name) }}
{{ include "raftreg.members" (merge $more $set) }}

{{- range $port := list "images" "interzone" }}
{{ include "raftreg.service" (dict "root" $ "component" "gateway" "name" (print $.Release.Name "-" $port) "service" (get $values (print $port "Service")) "portName" $port "port" (get $ports $port)) }}
{{- end }}
{{- end }}
