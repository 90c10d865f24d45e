{{- if .Values.serverBackup.enabled }}
{{- $values := .Values.serverBackup }}
{{- $job := dict "root" . "component" "server-backup" "values" $values "user" 9292 }}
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
              command: [zonegw, server, backup]
              {{- with concat (ternary (list "--no-volumes") list (eq (toString $values.volumes) "false")) $values.options }}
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
