# A whole cloud on one machine, for a trial: three peers, the zones ams and fra, Prometheus, Alertmanager and Grafana.
#
#   make package && docker load -i dist/raftreg_*.image.tar     # prints the names of the image
#   cd ops/deploy/container
#   export RAFTREG_IMAGE=raftreg:VERSION GRAFANA_PASSWORD=...
#   docker compose up --detach
#   docker compose exec ams zonegw token create --user alice --project demo
#   docker compose exec -T ams cat tls/images-ca.pem >ams-ca.pem
#   docker compose run --rm operator raftreg status
#
# The Images API of ams is at https://127.0.0.1:9292 and that of fra at :9392. Each zone has its own tokens, and its own
# CA file for `curl --cacert` or OS_CACERT. Prometheus is at http://127.0.0.1:9090, Alertmanager at :9093, and Grafana at
# :3000 with the user admin. Alertmanager sends nothing until you add receivers to its file.
# Both zones reach the images of all projects. `down` keeps all data, `down --volumes` deletes them.
# The peers make hourly backups of the registry in the volume `backups`. It is on the same disk as their data.
name: raftreg

x-server: &server
  image: ${RAFTREG_IMAGE:?name the image that make package has built}
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges"]
  # At the first start, each command waits until `operator` has given it its files.
  depends_on: [operator]

x-peer: &peer
  <<: *server
  command: [sh, -ec, "until [ -O /var/lib/raftreg/tls ]; do sleep 1; done; exec raftreg serve /var/lib/raftreg"]
  healthcheck: {test: [CMD, curl, -sf, "http://127.0.0.1:9592/readyz"], interval: 5s, start_period: 60s}

x-gateway: &gateway
  <<: *server
  user: zonegw
  # A changed configuration must pass the check: a gateway would start without the data of a mistyped store.
  working_dir: /etc/zonegw
  command:
    - sh
    - -ec
    - |
      until [ -O tls ]; do sleep 1; done
      cmp -s zonegw.toml checked.toml || { zonegw config check; cp zonegw.toml checked.toml; }
      exec zonegw serve
  stop_grace_period: 2m
  healthcheck: {test: [CMD, curl, -sf, "http://127.0.0.1:9294/readyz"], interval: 5s, start_period: 60s}

services:
  # Creates the files of all others at the first start, and gives both zones all projects.
  # Only this container sees ca.key. It keeps running, because Podman restarts no container whose dependency
  # has ended.
  operator:
    image: ${RAFTREG_IMAGE:?name the image that make package has built}
    user: root
    environment: {RAFTREG_CONFIG: /etc/raftreg}
    command:
      - sh
      - -ec
      - |
        trap 'exit 0' TERM
        sh /create-cluster.sh
        add() { raftreg zone show "$$1" >/dev/null 2>&1 || raftreg zone add "$$1" --all-projects; }
        until add ams && add fra; do sleep 1; done &
        sleep infinity & wait
    volumes:
      - ./create-cluster.sh:/create-cluster.sh:ro
      - cluster:/etc/raftreg
      - peer-a:/srv/a
      - peer-b:/srv/b
      - peer-c:/srv/c
      - ams-config:/srv/ams
      - fra-config:/srv/fra

  a: {<<: *peer, volumes: ["peer-a:/var/lib/raftreg", "backups:/var/backups/raftreg"]}
  b: {<<: *peer, volumes: ["peer-b:/var/lib/raftreg", "backups:/var/backups/raftreg"]}
  c: {<<: *peer, volumes: ["peer-c:/var/lib/raftreg", "backups:/var/backups/raftreg"]}

  ams:
    <<: *gateway
    ports: ["127.0.0.1:9292:9292"]
    volumes: ["ams-config:/etc/zonegw", "ams-data:/var/lib/zonegw"]
  fra:
    <<: *gateway
    ports: ["127.0.0.1:9392:9292"]
    volumes: ["fra-config:/etc/zonegw", "fra-data:/var/lib/zonegw"]

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    restart: unless-stopped
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      # Firing alerts go on after a restart.
      - --rules.alert.for-grace-period=1s
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/rules.yml:/etc/prometheus/rules.yml:ro
      - prometheus:/prometheus

  alertmanager:
    image: ${ALERTMANAGER_IMAGE:-prom/alertmanager:v0.28.1}
    restart: unless-stopped
    ports: ["127.0.0.1:9093:9093"]
    volumes:
      - ../alertmanager/alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro
      - alertmanager:/alertmanager

  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    restart: unless-stopped
    environment:
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:?choose a password for the administrator of Grafana}
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana-datasource.yml:/etc/grafana/provisioning/datasources/raftreg.yml:ro
      - ../grafana/provisioning/dashboards/raftreg.yml:/etc/grafana/provisioning/dashboards/raftreg.yml:ro
      - ../grafana/dashboards:/var/lib/grafana/dashboards/raftreg:ro
      - grafana:/var/lib/grafana

volumes:
  cluster:
  peer-a:
  peer-b:
  peer-c:
  backups:
  ams-config:
  ams-data:
  fra-config:
  fra-data:
  prometheus:
  alertmanager:
  grafana:
