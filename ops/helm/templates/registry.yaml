{{- if .Values.registry.enabled }}
{{- $values := .Values.registry }}
{{- $set := dict "root" . "component" "registry" "values" $values "user" 9590 "program" "raftreg" "count" $values.peers }}
{{- $pods := include "raftreg.pods" $set | fromJsonArray }}
{{- $any := include "raftreg.anyAddress" . }}

{{- /* Peers reach each other inside the cluster. Clients use the addresses that they were given. */}}
{{- $raft := dict }}
{{- $api := dict }}
{{- range $pods }}
{{- $_ := set $raft . (printf "%s.%s:9590" . (include "raftreg.domain" $set)) }}
{{- $_ := set $api . (printf "https://%s.%s:9591" . (include "raftreg.domain" $set)) }}
{{- end }}

{{- /* Not in values.yaml, where this short retention would also apply to a directory of the user's. */}}
{{- $settings := deepCopy $values.settings }}
{{- $backup := $settings.backup | default dict }}
{{- if not $backup.directory }}
{{- $default := dict "directory" "/var/lib/raftreg/backups" "every_s" 3600 "keep" 1 "keep_daily" 3 }}
{{- $_ := set $settings "backup" (mergeOverwrite $default (omit $backup "directory")) }}
{{- end }}

{{- $files := dict }}
{{- $certificates := list }}
{{- $keys := list }}
{{- range $pod := $pods }}
{{- $tls := printf "/etc/raftreg/certificates/%s" $pod }}
{{- /* data_dir is below the top of the volume, which belongs to root. */}}
{{- $own := dict
  "name" $pod "declared" true "data_dir" "/var/lib/raftreg/peer"
  "raft" (dict "listen" (print $any ":9590") "peers" $raft)
  "api" (dict "listen" (print $any ":9591") "peers" $api)
  "monitoring" (dict "listen" (print $any ":9592"))
  "tls" (dict "ca" (print $tls "/ca.pem") "cert" (print $tls "/cert.pem") "key" "/etc/raftreg/key.pem") }}
{{- $text := include "raftreg.configuration" (dict "part" "registry" "own" $own "settings" $settings) }}
{{- $_ := set $files (print $pod ".toml") $text }}
{{- $public := list (dict "key" "ca.pem" "path" (print $pod "/ca.pem")) (dict "key" "cert.pem" "path" (print $pod "/cert.pem")) }}
{{- $certificates = append $certificates (dict "secret" (dict "name" (print $pod "-tls") "items" $public)) }}
{{- $keys = append $keys (dict "secret" (dict "name" (print $pod "-tls") "items" (list (dict "key" "key.pem" "path" $pod)))) }}
{{- end }}

{{- /*
All pods of a StatefulSet have the same volumes. subPathExpr shows a container only its own key, but Kubernetes never
updates such a file. So the certificates, which are public, are in a volume of their own.
*/}}
{{- $volumes := list
  (dict "name" "certificates" "projected" (dict "defaultMode" 0440 "sources" $certificates))
  (dict "name" "keys" "projected" (dict "defaultMode" 0440 "sources" $keys)) }}
{{- $mounts := list
  (dict "name" "certificates" "mountPath" "/etc/raftreg/certificates" "readOnly" true)
  (dict "name" "keys" "mountPath" "/etc/raftreg/key.pem" "subPathExpr" "$(POD_NAME)" "readOnly" true) }}

{{- /* Only root can enter the image's /etc/raftreg. An empty volume covers it, unless one of the user's does. */}}
{{- if not (regexMatch "\"mountPath\":\"/etc/raftreg/?\"" (toJson $values.volumeMounts)) }}
{{- $volumes = append $volumes (dict "name" "etc-raftreg" "emptyDir" dict) }}
{{- $mounts = prepend $mounts (dict "name" "etc-raftreg" "mountPath" "/etc/raftreg") }}
{{- end }}

{{- $more := dict
  "command" (list "raftreg" "serve" "$(RAFTREG_CONFIG)") "ports" (dict "raft" 9590 "api" 9591 "monitoring" 9592)
  "files" $files "volumes" $volumes "mounts" $mounts "stopSeconds" 30 "targetLabels" (dict "job" "raftreg") }}
{{ include "raftreg.members" (merge $more $set) }}

{{- range $number, $pod := $pods }}
{{- $service := deepCopy $values.service }}
{{- with $values.peerServices }}{{ $service = mergeOverwrite $service (index . $number) }}{{ end }}
{{ include "raftreg.service" (dict "root" $ "component" "registry" "name" $pod "pod" $pod "service" $service "portName" "api" "port" 9591) }}
{{- end }}
{{- end }}
