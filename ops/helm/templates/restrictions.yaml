{{- /* Each argument is a `raftreg zone` command. The schema allows no character in it that a shell would interpret. */}}
{{- define "raftreg.restrictZones" -}}
status=0
for words; do
    echo "raftreg zone $words"
    raftreg zone $words $CONNECTION || status=1
done
exit $status
{{- end }}

{{- $values := .Values.registry }}
{{- if and $values.enabled $values.restrictions (not $values.maintenance) }}
{{- $resources := dict "requests" (dict "cpu" "50m" "memory" "128Mi") }}
{{- $job := dict "root" . "component" "restrictions" "values" (set (deepCopy $values) "resources" $resources) "user" 9590 }}
{{- $registry := dict "root" . "component" "registry" "count" $values.peers }}
{{- $connection := list "--tls=/etc/operator" }}
{{- range include "raftreg.pods" $registry | fromJsonArray }}
{{- $connection = append $connection (printf "--endpoint=https://%s.%s:9591" . (include "raftreg.domain" $registry)) }}
{{- end }}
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
    metadata:
      labels:
        {{- include "raftreg.selector" $job | nindent 8 }}
    spec:
      {{- include "raftreg.pod" $job | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: raftreg
          {{- include "raftreg.container" $job | nindent 10 }}
          command: {{ list "sh" "-c" (include "raftreg.restrictZones" .) "sh" | toJson }}
          args:
            {{- range $zone, $entry := $values.restrictions }}
            {{- if $entry.register }}
            - {{ print "add " $zone | quote }}
            {{- end }}
            {{- if kindIs "slice" $entry.projects }}
            - {{ print "restrict " $zone " --project=" (join " --project=" $entry.projects) | quote }}
            {{- else if eq (toString $entry.projects) "unrestricted" }}
            - {{ print "unrestrict " $zone | quote }}
            {{- end }}
            {{- end }}
          env:
            - {name: CONNECTION, value: {{ join " " $connection | quote }}}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: operator, mountPath: /etc/operator, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: operator
          {{- include "raftreg.secret" (dict "name" (print .Release.Name "-operator-tls") "keys" (list "ca.pem" "cert.pem" "key.pem")) | nindent 10 }}
{{- end }}
