# docs/guide/kubernetes.md has examples, and names the Secrets that must exist.

image:
  # Required: where you have pushed the image of `make package`.
  repository: ""
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

clusterDomain: cluster.local
# For a cluster whose pods have IPv6 addresses first.
ipv6: false
# No two peers, and no two gateways, share a node. Without it, the loss of one node can stop all: for trials only.
spreadOverNodes: true

registry:
  enabled: false
  # 1, 3 or 5. It can't be changed later.
  peers: 3
  # New pods only sleep, for the commands that need a stopped process.
  maintenance: false
  # Of each pod. Kubernetes refuses to change these two in a release that exists.
  storage:
    size: 20Gi
    # Default: that of the cluster.
    className: ""
  # Each peer has a Service of its own for port 9591. A Service may have type, annotations, loadBalancerIP,
  # loadBalancerClass, loadBalancerSourceRanges, externalIPs, externalTrafficPolicy and nodePort.
  service:
    type: ClusterIP
  # What differs between these Services: empty, or one entry for each peer.
  peerServices: []
  # Further keys of raftreg.toml, such as `log: {format: json}`. `raftreg config keys` describes them.
  # Without `backup.directory`, each peer makes hourly backups on its own volume; `backup: {every_s: 0}` stops that.
  settings: {}
  # The projects that zones serve, such as `fra: {projects: [ID, ID]}`; `projects: unrestricted` means all of them.
  # A Job sets them, with the Secret RELEASE-operator-tls. A zone that is left out keeps its list.
  # `register: true` adds a new zone to the registry. Do that, or run `raftreg zone add`, before you install the zone.
  restrictions: {}
  # These go into the pods as they are.
  resources:
    requests: {cpu: 250m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  env: []
  volumes: []
  volumeMounts: []

zone:
  enabled: false
  # Required: the zone and the gateway, as in `raftreg certificate add --gateway GATEWAY=ZONE`.
  name: ""
  gateway: ""
  # 1, 3 or 5. To change it, follow the guide.
  gateways: 3
  # New pods only sleep, for the commands that need a stopped process.
  maintenance: false
  # The URL of each peer's Service. Required, unless the registry is in this release.
  registryEndpoints: []
  # Required: the URL at which the gateways of other zones reach `interzoneService`, such as https://192.0.2.21:9293.
  advertise: ""
  # Of each pod. It holds the image data, unless `settings.stores` names other stores, and up to 100 GiB of cache.
  storage:
    size: 200Gi
    className: ""
  # Port 9292, for clients. The keys are those of `registry.service`.
  imagesService:
    type: ClusterIP
  # Port 9293, for other zones.
  interzoneService:
    type: ClusterIP
  # Serve tokens and images without TLS, for a proxy that ends TLS. Otherwise a new zone needs
  # `settings.images.tls_cert`. A release that already serves plain HTTP keeps it, if Helm can see the cluster.
  plainHttp: false
  # Further keys of zonegw.toml; `auth` is required. `zonegw config keys` describes them.
  settings:
    images:
      stale_reads: true
  # Existing Secrets, each with the keys that the gateways get. `keystone: [password]` gives them the file
  # /etc/zonegw/secrets/keystone/password.
  secrets: {}
  # The texts of files that are not secret, such as policy.yaml or ceph.conf. `settings` names them without a directory.
  files: {}
  # These go into the pods as they are.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  env: []
  volumes: []
  volumeMounts: []

# A CronJob that runs `zonegw server backup`. It logs in as the cloud `backup` of clouds.yaml.
serverBackup:
  enabled: false
  schedule: "0 1 * * *"
  timeZone: Etc/UTC
  # Whether to back up Cinder volumes. `auto` is the same as true.
  volumes: true
  # Such as ["--keep", "14", "--omit-free-text"].
  # The backups of deleted servers stay for ever, unless you add "--expire-deleted", "30d" or the like.
  options: []
  # The keys of the Secret RELEASE-server-backup, which appear in /etc/openstack. Add that of a `cacert`.
  secretKeys: [clouds.yaml]
  # These go into the pod as they are.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []

# These objects need the Prometheus Operator.
monitoring:
  # A ScrapeConfig for the pods of this release.
  scrape: false
  # A PrometheusRule with all alerts. Turn it on in one release for each Prometheus.
  rules: false
  # With receivers, an AlertmanagerConfig that sends one notification for each cause. It needs `rules`. Give both
  # `critical` and `warning`, each as a receiver of the Operator without its name, such as {webhookConfigs: [...]}.
  receivers: {}
  # The labels by which your Prometheus and Alertmanager select them.
  labels: {}
