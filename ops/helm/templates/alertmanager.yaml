{{- /* Translates alertmanager.yml into the Prometheus Operator's format. Each template returns JSON. */}}

{{- /* Takes a list of matchers such as `severity="critical"`. */}}
{{- define "raftreg.matchers" }}
{{- $matchers := list }}
{{- range . }}
{{- $name := regexFind "^\\w+" . }}
{{- $type := regexFind "^(=~|!~|!=|=)" (trimPrefix $name .) }}
{{- $value := trimPrefix (print $name $type) . | mustFromJson }}
{{- $matchers = append $matchers (dict "name" $name "matchType" $type "value" $value) }}
{{- end }}
{{- toJson $matchers }}
{{- end }}

{{- /* Takes a route or an inhibit rule. */}}
{{- define "raftreg.alertmanagerTable" }}
{{- $matcherKeys := dict "matchers" "matchers" "source_matchers" "sourceMatch" "target_matchers" "targetMatch" }}
{{- $table := dict }}
{{- range $key, $value := . }}
{{- if hasKey $matcherKeys $key }}
{{- $_ := set $table (get $matcherKeys $key) (include "raftreg.matchers" $value | mustFromJson) }}
{{- else if eq $key "routes" }}
{{- $_ := set $table $key (include "raftreg.alertmanagerTables" $value | mustFromJson) }}
{{- else }}
{{- $_ := set $table (camelcase $key | untitle) $value }}
{{- end }}
{{- end }}
{{- toJson $table }}
{{- end }}

{{- define "raftreg.alertmanagerTables" }}
{{- $tables := list }}
{{- range . }}
{{- $tables = append $tables (include "raftreg.alertmanagerTable" . | mustFromJson) }}
{{- end }}
{{- toJson $tables }}
{{- end }}

{{- with $receivers := .Values.monitoring.receivers }}
{{- $file := $.Files.Get "alertmanager.yml" | fromYaml }}
{{- if not $file.route }}
{{- fail "alertmanager.yml of the chart is a link to ops/deploy/alertmanager/alertmanager.yml: copy the chart with `helm package`" }}
{{- end }}
{{- /* The route becomes a branch of the site's route, and must not take the namespace's other alerts. */}}
{{- $route := set $file.route "matchers" (list "product=\"raftreg\"") }}
apiVersion: monitoring.coreos.com/v1alpha1
kind: AlertmanagerConfig
{{ include "raftreg.metadata" (dict "root" $ "component" "alerts" "labels" $.Values.monitoring.labels) }}
{{- /* As JSON, because some YAML parsers reject a bare `=`. */}}
spec:
  route:
    {{- include "raftreg.alertmanagerTable" $route | mustFromJson | toPrettyJson | nindent 4 }}
  inhibitRules:
    {{- include "raftreg.alertmanagerTables" $file.inhibit_rules | mustFromJson | toPrettyJson | nindent 4 }}
  receivers:
    {{- range $severity, $receiver := $receivers }}
    - name: raftreg-{{ $severity }}
      {{- toYaml $receiver | nindent 6 }}
    {{- end }}
{{- end }}
