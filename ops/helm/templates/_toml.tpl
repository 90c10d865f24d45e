{{/* A dict as a TOML file. Helm's toToml would write the whole numbers of a values file as floats. */}}
{{- define "raftreg.toml" -}}
{{- range $key, $value := . }}
{{- if not (or (kindIs "map" $value) (kindIs "invalid" $value)) }}
{{- include "raftreg.tomlKey" $key }} = {{ include "raftreg.tomlValue" $value }}{{ "\n" }}
{{- end }}
{{- end }}
{{- range $name, $table := . }}
{{- if kindIs "map" $table }}
{{- "\n" }}[{{ include "raftreg.tomlKey" $name }}]{{ "\n" }}
{{- range $key, $value := $table }}
{{- if not (kindIs "invalid" $value) }}
{{- include "raftreg.tomlKey" $key }} = {{ include "raftreg.tomlValue" $value }}{{ "\n" }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "raftreg.tomlKey" -}}
{{- if has . (list "true" "false") }}
{{- fail (printf "settings has a key that YAML reads as %s: put a key like \"off\" into quotes" .) }}
{{- end }}
{{- if regexMatch "^[A-Za-z0-9_-]+$" . }}{{ . }}{{ else }}{{ include "raftreg.tomlValue" . }}{{ end }}
{{- end }}

{{/* Strings, numbers and booleans are those of JSON, except that TOML wants DEL escaped. Null removes a key. */}}
{{- define "raftreg.tomlValue" -}}
{{- $parts := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{- $parts = append $parts (printf "%s = %s" (include "raftreg.tomlKey" $key) (include "raftreg.tomlValue" $value)) }}
{{- end }}
{{- end }}
{{- printf "{ %s }" (join ", " $parts) }}
{{- else if kindIs "slice" . }}
{{- range . }}{{ $parts = append $parts (include "raftreg.tomlValue" .) }}{{ end }}
{{- printf "[%s]" (join ", " $parts) }}
{{- else if kindIs "invalid" . }}
{{- fail "settings has a list with an empty item: remove it" }}
{{- else }}
{{- toJson . | replace "\x7f" "\\u007f" }}
{{- end }}
{{- end }}

{{/* The file of one pod: the keys that the chart sets (own), and the user's (settings), which must be others. */}}
{{- define "raftreg.configuration" -}}
{{- range $name, $value := .own }}
{{- $theirs := get $.settings $name }}
{{- if and (kindIs "map" $value) (kindIs "map" $theirs) }}
{{- range $key, $_ := $value }}
{{- if hasKey $theirs $key }}
{{- fail (printf "%s.settings.%s.%s is set by the chart: remove it" $.part $name $key) }}
{{- end }}
{{- end }}
{{- else if hasKey $.settings $name }}
{{- fail (printf "%s.settings.%s is set by the chart: remove it" $.part $name) }}
{{- end }}
{{- end }}
{{- include "raftreg.toml" (mergeOverwrite (deepCopy .settings) .own) }}
{{- end }}
