{{- if .Values.monitoring.rules }}
{{- $rules := .Files.Get "rules.yml" | fromYaml }}
{{- if not $rules.groups }}
{{- fail "rules.yml of the chart is a link to ops/deploy/prometheus/rules.yml: copy the chart with `helm package`" }}
{{- end }}
{{- /*
  The Operator restricts an AlertmanagerConfig to the alerts whose label `namespace` is its own. An alert that keeps its
  last state reads that label back from ALERTS, so it must be ignored there, or the alert would have two equal series.
*/}}
{{- if .Values.monitoring.receivers }}
{{- range $group := $rules.groups }}
{{- range $rule := $group.rules }}
{{- if $rule.alert }}
{{- $_ := set $rule.labels "namespace" $.Release.Namespace }}
{{- $_ := set $rule "expr" (replace "ignoring (alertname" "ignoring (namespace, alertname" $rule.expr) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "raftreg.metadata" (dict "root" . "component" "rules" "labels" .Values.monitoring.labels) }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
