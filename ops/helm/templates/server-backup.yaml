{{- if .Values.serverBackup.enabled }}
{{- $values := .Values.serverBackup }}
{{- $job := dict "root" . "component" "server-backup" "values" $values "user" 9292 }}
{{- $volumes := $values.volumes }}
{{- if not (kindIs "bool" $volumes) }}
{{- /* Without a cluster, `lookup` returns no list at all. */}}
{{- $existing := lookup "batch/v1" "CronJob" .Release.Namespace "" }}
{{- $volumes = not (empty $existing) }}
{{- range $existing.items }}
{{- if eq .metadata.name (include "raftreg.name" $job) }}
{{- $volumes = has "--volumes" ((first .spec.jobTemplate.spec.template.spec.containers).args | default list) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
{{ include "raftreg.metadata" $job }}
spec:
  schedule: {{ quote $values.schedule }}
  timeZone: {{ quote $values.timeZone }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # 23 hours. The command has its own --deadline. Even a run that hangs must not block that of the next night.
      activeDeadlineSeconds: 82800
      # A failed backup shall be seen. Only a pod that was evicted is replaced: the command can be repeated.
      backoffLimit: 0
      podFailurePolicy:
        rules:
          - action: Ignore
            onPodConditions: [{type: DisruptionTarget, status: "True"}]
      template:
        metadata:
          labels:
            {{- include "raftreg.selector" $job | nindent 12 }}
        spec:
          {{- include "raftreg.pod" $job | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: zonegw
              {{- include "raftreg.container" $job | nindent 14 }}
              # With status 5, only servers were skipped that Nova can't back up. A Job has no other success than 0.
              command: [sh, -c, 'zonegw server backup "$@"; status=$?; [ $status = 5 ] || exit $status', sh]
              {{- with concat (ternary (list "--volumes") list $volumes) $values.options }}
              args:
                {{- /* Kubernetes would replace $(NAME). */}}
                {{- range . }}
                - {{ replace "$" "$$" . | toJson }}
                {{- end }}
              {{- end }}
              env:
                - {name: OS_CLIENT_CONFIG_FILE, value: /etc/openstack/clouds.yaml}
                - {name: OS_CLOUD, value: backup}
              volumeMounts:
                - {name: tmp, mountPath: /tmp}
                - {name: login, mountPath: /etc/openstack, readOnly: true}
          volumes:
            - {name: tmp, emptyDir: {}}
            - name: login
              {{- include "raftreg.secret" (dict "name" (include "raftreg.name" $job) "keys" $values.secretKeys) | nindent 14 }}
{{- end }}
