{{- /*
Each argument is a `raftreg zone` command. The schema allows no character in it that a shell would interpret.
`add` is skipped for an existing zone, whose list may differ. An `add` without options must precede all others.
*/}}
{{- define "raftreg.restrictZones" -}}
status=0
for words; do
    set -- $words
    if [ $1 = add ] && raftreg zone show $2 $CONNECTION >/dev/null 2>&1; then continue; fi
    echo "raftreg zone $words"
    raftreg zone $words $CONNECTION && continue
    [ "$words" != "add $2" ] || exit 1
    status=1
done
exit $status
{{- end }}

{{- $registry := .Values.registry }}
{{- $zone := .Values.zone }}
{{- if and $registry.enabled $registry.restrictions (not $registry.maintenance) }}
{{- $commands := list }}
{{- /* The zone that is installed with the registry is its first. */}}
{{- if and $zone.enabled (not (hasKey $registry.restrictions $zone.name)) }}
{{- $commands = append $commands (print "add " $zone.name) }}
{{- end }}
{{- range $name, $entry := $registry.restrictions }}
{{- $isAll := eq (toString $entry.projects) "unrestricted" }}
{{- $options := ternary "--all-projects" (print "--project=" (join " --project=" $entry.projects)) $isAll }}
{{- if or $entry.register (and $zone.enabled (eq $name $zone.name)) }}
{{- $commands = append $commands (printf "add %s %s" $name $options) }}
{{- end }}
{{- $commands = append $commands (ternary (print "unrestrict " $name) (printf "restrict %s %s" $name $options) $isAll) }}
{{- end }}
{{- $job := dict
  "root" . "component" "restrictions" "values" $registry "user" 9590 "endpoints" (include "raftreg.peerUrls" . | fromJsonArray)
  "script" (include "raftreg.restrictZones" .) "args" $commands "secret" (print .Release.Name "-operator-tls") }}
apiVersion: batch/v1
kind: Job
{{ include "raftreg.metadata" $job }}
  annotations:
    # Not after a rollback, which would bring back an earlier list unasked.
    helm.sh/hook: post-install,post-upgrade
    # The Job stays, because its log has the registry's warnings.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # The retries give new peers 150 s to start, and end within Helm's default timeout.
  backoffLimit: 4
  # A pod that can't start must not change the lists long after Helm has reported a failure.
  activeDeadlineSeconds: 900
  template:
    {{- include "raftreg.jobPod" $job | nindent 4 }}
{{- end }}
