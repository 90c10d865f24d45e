{{- /* A restricted zone may list the zones, but not show one. Helm prints the output as one line. */}}
{{- define "raftreg.requireZone" -}}
raftreg zone list --json $CONNECTION | grep -qF "\"zone\":\"$1\"" && exit
echo >&2 "The zone $1 was not installed: the registry is unreachable, or doesn't have it yet. As the operator, run" \
    "'raftreg zone add $1 --project ID' to give it only the public images and those of these projects, or" \
    "'raftreg zone add $1 --all-projects' to let it read and delete the images and backups of all projects." \
    "The registry's first zone needs no option. Then repeat this command as 'helm upgrade'."
exit 1
{{- end }}

{{- /*
A registry without zones accepts the first gateway that connects, with all projects. So that releases never race for
that, a new zone gets no pod until the operator has added it. The exception is a zone that is installed together with
the registry, where it has no rival.
*/}}
{{- if .Values.zone.enabled }}
{{- $zone := .Values.zone }}
{{- $release := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $exists := or
  (lookup "v1" "ConfigMap" $namespace (print $release "-gateway"))
  (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-gateway-0" $release)) }}
{{- $beginsRegistry := and .Values.registry.enabled (not (lookup "v1" "ConfigMap" $namespace (print $release "-registry"))) }}
{{- if not (or $exists $beginsRegistry) }}
{{- $endpoints := $zone.registryEndpoints | default (include "raftreg.peerUrls" . | fromJsonArray) }}
{{- $job := dict
  "root" . "component" "zone-check" "values" $zone "user" 9292 "endpoints" $endpoints
  "script" (include "raftreg.requireZone" .) "args" (list $zone.name) "secret" (print $release "-gateway-tls") }}
apiVersion: batch/v1
kind: Job
{{ include "raftreg.metadata" $job }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    {{- include "raftreg.jobPod" $job | nindent 4 }}
{{- end }}
{{- end }}
