# For compose.yaml; ../prometheus/prometheus.yml is the example for real machines.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager:9093"]

scrape_configs:
  - job_name: raftreg
    static_configs:
      - targets: ["a:9592", "b:9592", "c:9592"]

  - job_name: zonegw
    static_configs:
      - targets: ["ams:9294"]
        labels: {zone: ams}
      - targets: ["fra:9294"]
        labels: {zone: fra}
