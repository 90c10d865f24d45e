{{- /* What values.schema.json can't say, or not clearly. Helm renders the files from the last to the first. */}}
{{- $registry := .Values.registry }}
{{- $zone := .Values.zone }}
{{- $release := .Release.Name }}
{{- $namespace := .Release.Namespace }}

{{- if and .Values.monitoring.receivers (not .Values.monitoring.rules) }}
{{- fail "monitoring.receivers get only the alerts of their own release: move them to the release with monitoring.rules" }}
{{- end }}
{{- if not (or $registry.enabled $zone.enabled .Values.serverBackup.enabled .Values.monitoring.rules) }}
{{- fail "this release would be empty: set registry.enabled or zone.enabled" }}
{{- end }}
{{- if and (or $registry.enabled $zone.enabled .Values.serverBackup.enabled) (not .Values.image.repository) }}
{{- fail "image.repository is missing: push the image of `make package` to a container registry, and name it there" }}
{{- end }}
{{- /* The name of a StatefulSet or CronJob has at most 52 characters, and that of a Service begins with a letter. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,37}$" $release) }}
{{- fail (printf "the release can't be named %s: use up to 38 small letters, digits and '-', the first a letter" $release) }}
{{- end }}

{{- range $name, $_ := $registry.restrictions }}
{{- if not $registry.enabled }}
{{- fail "registry.restrictions has no effect without registry.enabled: move it to the release of the registry" }}
{{- end }}
{{- if has $name (list "true" "false") }}
{{- fail (printf "registry.restrictions names the zone %s: put a name like \"no\" into quotes" $name) }}
{{- end }}
{{- end }}

{{- if $registry.enabled }}
{{- if not (has (len $registry.peerServices) (list 0 (int $registry.peers))) }}
{{- fail (printf "registry.peerServices has %d entries: give one for each of the %d peers" (len $registry.peerServices) (int $registry.peers)) }}
{{- end }}
{{- range $key := list "loadBalancerIP" "externalIPs" "nodePort" }}
{{- if and (hasKey $registry.service $key) (gt (int $registry.peers) 1) }}
{{- fail (printf "registry.service.%s would be the same for all peers: move it to registry.peerServices" $key) }}
{{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" $namespace (print $release "-registry") }}
{{- /* Not its replicas: an operator may have stopped the pods with `kubectl scale`. */}}
{{- $peers := len (lookup "v1" "ConfigMap" $namespace .metadata.name | dig "data" dict) }}
{{- if not (has $peers (list 0 (int $registry.peers))) }}
{{- fail (printf "registry.peers can't be changed: set it to %d again" $peers) }}
{{- end }}
{{- end }}
{{- end }}

{{- if $zone.enabled }}
{{- range $key := list "name" "gateway" "advertise" }}
{{- if not (get $zone $key) }}
{{- fail (printf "zone.%s is missing: `helm show values` explains it" $key) }}
{{- end }}
{{- end }}
{{- if not (or $zone.registryEndpoints $registry.enabled) }}
{{- fail "zone.registryEndpoints is missing: list the URL of each peer's Service, such as https://192.0.2.11:9591" }}
{{- end }}
{{- if not $zone.settings.auth }}
{{- fail "zone.settings.auth is missing: set its tokens_file, or its methods and keystone" }}
{{- end }}
{{- range $path := regexFindAll "\"/etc/zonegw/secrets/[^\"/]+/[^\"/]+\"" (toJson $zone.settings) -1 }}
{{- $parts := trimAll "\"" $path | split "/" }}
{{- if not (has $parts._5 (get $zone.secrets $parts._4 | default list)) }}
{{- fail (printf "zone.settings names the file %s: add `%s: [%s]` to zone.secrets" $path $parts._4 $parts._5) }}
{{- end }}
{{- end }}
{{- $group := lookup "v1" "Secret" $namespace (print $release "-gateway-group") | dig "data" "ca.pem" "" }}
{{- if and $group (eq $group (lookup "v1" "Secret" $namespace (print $release "-gateway-tls") | dig "data" "ca.pem" "")) }}
{{- fail (printf "the Secret %s-gateway-group has the authority of the whole cluster, whose key no pod may get: make it from the files of `zonegw group authority`" $release) }}
{{- end }}
{{- $before := lookup "v1" "ConfigMap" $namespace (print $release "-gateway") | dig "data" dict }}
{{- /* Clients have the scheme in their endpoints, so only the values change it. */}}
{{- $file := get $before (print $release "-gateway-0.toml") }}
{{- $hadTls := regexMatch "(?m)^tls_cert = " $file }}
{{- if include "raftreg.imagesCertificate" $zone }}
{{- if $zone.plainHttp }}
{{- fail "zone.plainHttp contradicts zone.settings.images.tls_cert: remove one of them" }}
{{- end }}
{{- else if $zone.plainHttp }}
{{- else if $hadTls }}
{{- fail "the zone serves HTTPS, but these values lack zone.settings.images.tls_cert: add it again, or change to plain HTTP with zone.plainHttp=true" }}
{{- else if not $file }}
{{- fail `the zone needs a certificate for its Images API. Use your own, or make one:
  zonegw certificate create images --name HOST
  kubectl create secret generic images-tls --from-file images/images.pem
Then add these values:
  zone:
    secrets: {images-tls: [images.pem]}
    settings: {images: {tls_cert: /etc/zonegw/secrets/images-tls/images.pem}}
Set zone.plainHttp=true instead if a proxy ends TLS, or if the zone already serves plain HTTP and you render the chart without its cluster.` }}
{{- end }}
{{- if and (eq (int $zone.gateways) 1) (hasKey $before (print $release "-gateway-1.toml")) }}
{{- fail "a group can't become a single gateway again: set zone.gateways to 3 or 5" }}
{{- end }}
{{- /* A gateway that was removed from its group is not ready. */}}
{{- range $number := untilStep (int $zone.gateways) 5 1 }}
{{- $pod := printf "%s-gateway-%d" $release $number }}
{{- range lookup "v1" "Pod" $namespace $pod | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "%s is still in its group: run `zonegw peer remove %s` before you lower zone.gateways" $pod $pod) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
