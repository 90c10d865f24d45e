{{- if .Values.monitoring.rules }}
{{- $rules := .Files.Get "rules.yml" | fromYaml }}
{{- if not $rules.groups }}
{{- fail "rules.yml of the chart is a link to ops/deploy/prometheus/rules.yml: copy the chart with `helm package`" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "raftreg.metadata" (dict "root" . "component" "rules" "labels" .Values.monitoring.labels) }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
