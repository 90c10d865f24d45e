{{/*
What the registry and a zone have in common. The templates take a dict with:
  root       the top of the chart
  component  registry, gateway or server-backup; objects are named RELEASE-COMPONENT
  values     that part of the values
  user       its ID in the image
and those for a StatefulSet also:
  program    raftreg or zonegw
  count      the number of pods
*/}}

{{- define "raftreg.name" -}}
{{ .root.Release.Name }}-{{ .component }}
{{- end }}

{{/* The names of the pods as a JSON list. They are also the names of the peers. */}}
{{- define "raftreg.pods" -}}
{{- $pods := list }}
{{- range until (int .count) }}{{ $pods = append $pods (printf "%s-%d" (include "raftreg.name" $) .) }}{{ end }}
{{- toJson $pods }}
{{- end }}

{{/* What follows the name of a pod in DNS. */}}
{{- define "raftreg.domain" -}}
{{ include "raftreg.name" . }}.{{ .root.Release.Namespace }}.svc.{{ .root.Values.clusterDomain }}
{{- end }}

{{/* The URLs of the peers in this release as a JSON list. It takes the top of the chart. */}}
{{- define "raftreg.peerUrls" -}}
{{- $registry := dict "root" . "component" "registry" "count" .Values.registry.peers }}
{{- $urls := list }}
{{- range include "raftreg.pods" $registry | fromJsonArray }}
{{- $urls = append $urls (printf "https://%s.%s:9591" . (include "raftreg.domain" $registry)) }}
{{- end }}
{{- toJson $urls }}
{{- end }}

{{/* The setting images.tls_cert, or nothing. It takes the values of the zone. */}}
{{- define "raftreg.imagesCertificate" -}}
{{- if kindIs "map" .settings.images }}{{ .settings.images.tls_cert | default "" }}{{ end }}
{{- end }}

{{- define "raftreg.anyAddress" -}}
{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- end }}

{{- define "raftreg.selector" -}}
app.kubernetes.io/name: raftreg
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{/* It also takes `name` and `labels`. */}}
{{- define "raftreg.metadata" -}}
metadata:
  name: {{ .name | default (include "raftreg.name" .) }}
  namespace: {{ .root.Release.Namespace | quote }}
  labels:
    {{- $labels := merge (include "raftreg.selector" . | fromYaml) (.labels | default dict) }}
    {{- toYaml (set $labels "app.kubernetes.io/managed-by" .root.Release.Service) | nindent 4 }}
{{- end }}

{{- define "raftreg.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
# As process 1, a program would ignore a SIGTERM during its start, run on, and be killed while it serves.
shareProcessNamespace: true
securityContext:
  runAsNonRoot: true
  runAsUser: {{ .user }}
  runAsGroup: {{ .user }}
  fsGroup: {{ .user }}
  # Otherwise each start would walk through all image files.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick .values "nodeSelector" "tolerations" "priorityClassName" }}
{{- with $value }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "raftreg.container" -}}
{{- $image := .root.Values.image -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default .root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
resources: {{ toJson (.values.resources | default dict) }}
{{- end }}

{{/* The source of a volume with only these `keys` of the Secret `name`. */}}
{{- define "raftreg.secret" -}}
secret:
  secretName: {{ quote .name }}
  defaultMode: 288 # 0440
  items:
    {{- range .keys }}
    - {key: {{ quote . }}, path: {{ quote . }}}
    {{- end }}
{{- end }}

{{/*
The pod of a Job that runs `raftreg` in a shell script. Beside root, component, values and user, it takes:
  script, args   $CONNECTION has the options that reach the registry
  endpoints      the URLs of the peers
  secret         the Secret with the client's certificate
*/}}
{{- define "raftreg.jobPod" -}}
{{- $resources := dict "requests" (dict "cpu" "50m" "memory" "128Mi") }}
{{- $job := set (omit . "values") "values" (set (deepCopy .values) "resources" $resources) -}}
metadata:
  labels:
    {{- include "raftreg.selector" $job | nindent 4 }}
spec:
  {{- include "raftreg.pod" $job | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: raftreg
      {{- include "raftreg.container" $job | nindent 6 }}
      command: {{ list "sh" "-c" .script "sh" | toJson }}
      args: {{ toJson .args }}
      env:
        - {name: CONNECTION, value: {{ print "--tls=/etc/client --endpoint=" (join " --endpoint=" .endpoints) | quote }}}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        - {name: client, mountPath: /etc/client, readOnly: true}
  volumes:
    - {name: tmp, emptyDir: {}}
    - name: client
      {{- include "raftreg.secret" (dict "name" .secret "keys" (list "ca.pem" "cert.pem" "key.pem")) | nindent 6 }}
{{- end }}

{{/* A Service for one port. It also takes `name`, `service`, `portName`, `port`, and `pod` if it is for only one. */}}
{{- define "raftreg.service" -}}
{{- if and .service.loadBalancerIP (ne .service.type "LoadBalancer") }}
{{- fail (printf "the Service %s has a loadBalancerIP: give it `type: LoadBalancer`" .name) }}
{{- end }}
{{- if and .service.nodePort (eq .service.type "ClusterIP") }}
{{- fail (printf "the Service %s has a nodePort: give it `type: NodePort`" .name) }}
{{- end -}}
---
apiVersion: v1
kind: Service
{{ include "raftreg.metadata" . }}
  {{- with .service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- range $key, $value := omit .service "annotations" "nodePort" }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}
  selector:
    {{- include "raftreg.selector" . | nindent 4 }}
  {{- with .pod }}
    statefulset.kubernetes.io/pod-name: {{ . }}
  # Clients choose between the peers themselves, and a peer without a leader still answers stale reads.
  publishNotReadyAddresses: true
  {{- end }}
  ports:
    - name: {{ .portName }}
      port: {{ .port }}
      targetPort: {{ .portName }}
      {{- with .service.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
{{- end }}

{{/*
The StatefulSet and what belongs to it. It also takes:
  command, ports, volumes, mounts   of the container
  files         the content of the ConfigMap, with POD.toml for each pod
  stopSeconds   the time from SIGTERM to SIGKILL
  targetLabels  for Prometheus
*/}}
{{- define "raftreg.members" -}}
{{- $name := include "raftreg.name" . }}
{{- $several := gt (int .count) 1 -}}
---
apiVersion: v1
kind: ConfigMap
{{ include "raftreg.metadata" . }}
data:
  {{- toYaml .files | nindent 2 }}
---
apiVersion: v1
kind: Service
{{ include "raftreg.metadata" . }}
spec:
  clusterIP: None
  # No pod gets ready before it has found the others.
  publishNotReadyAddresses: true
  selector:
    {{- include "raftreg.selector" . | nindent 4 }}
  ports:
    {{- range $portName, $port := .ports }}
    - {name: {{ $portName }}, port: {{ $port }}}
    {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "raftreg.metadata" . }}
spec:
  replicas: {{ int .count }}
  serviceName: {{ $name }}
  # The first pod waits for the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "raftreg.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftreg.selector" . | nindent 8 }}
      annotations:
        {{- /* A process reads its configuration only when it starts. */}}
        {{- $checksum := dict "checksum/configuration" (toJson .files | sha256sum) }}
        {{- merge $checksum .values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "raftreg.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ .stopSeconds }}
      {{- if .root.Values.spreadOverNodes }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "raftreg.selector" . | nindent 18 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "raftreg.selector" . | nindent 14 }}
      {{- end }}
      containers:
        - name: {{ .program }}
          {{- include "raftreg.container" . | nindent 10 }}
          command: {{ ternary (list "sleep" "infinity") .command .values.maintenance | toJson }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Also for the commands of `kubectl exec`.
            - name: {{ upper .program }}_CONFIG
              value: /etc/{{ .program }}/config/$(POD_NAME).toml
            {{- range .values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            {{- range $portName, $port := .ports }}
            - {name: {{ $portName }}, containerPort: {{ $port }}}
            {{- end }}
          {{- if not .values.maintenance }}
          # /livez passes while a member waits for the others, recovers, or has no majority: a restart would not help.
          startupProbe:
            httpGet: {path: /livez, port: monitoring}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: monitoring}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          {{- end }}
          # /readyz fails in those cases, so no rollout or drain goes on. A zone that is cut off is ready.
          readinessProbe:
            httpGet: {path: /readyz, port: monitoring}
            {{- if $several }}
            # DNS may give the others this pod's former address for 30 s, and the next pod must not stop before they
            # have the new one. Many releases of Kubernetes ignore minReadySeconds for pods that start in parallel.
            initialDelaySeconds: 30
            {{- end }}
            periodSeconds: 2
            # The checks give up after 8 s.
            timeoutSeconds: 10
            failureThreshold: 3
          volumeMounts:
            - {name: data, mountPath: /var/lib/{{ .program }}}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/{{ .program }}/config, readOnly: true}
            {{- range concat .mounts .values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: config, configMap: {name: {{ $name }}}}
        {{- range concat .volumes .values.volumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .values.storage.size }}}
{{- if $several }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "raftreg.metadata" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftreg.selector" . | nindent 6 }}
{{- end }}
{{- if .root.Values.monitoring.scrape }}
---
# A PodMonitor would have no target for a pod that does not run, and so no alert would fire for it.
apiVersion: monitoring.coreos.com/v1alpha1
kind: ScrapeConfig
{{ include "raftreg.metadata" (dict "root" .root "component" .component "labels" .root.Values.monitoring.labels) }}
spec:
  scrapeInterval: 15s
  staticConfigs:
    - labels: {{ toJson .targetLabels }}
      targets:
        {{- range include "raftreg.pods" . | fromJsonArray }}
        - {{ . }}.{{ include "raftreg.domain" $ }}:{{ $.ports.monitoring }}
        {{- end }}
{{- end }}
{{- end }}
