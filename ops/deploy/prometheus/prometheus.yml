# An example for three peers and two zones. Each target is the `monitoring.listen` of a process.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

# Alertmanager sends the alerts on.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["localhost:9093"]

# Rules and dashboards need these two job names, and the label `zone` on gateways and witnesses.
scrape_configs:
  - job_name: raftreg
    static_configs:
      # Voters and observers.
      - targets: ["10.0.0.1:9592", "10.0.0.2:9592", "10.0.0.3:9592"]

  - job_name: zonegw
    static_configs:
      # In a group, name each gateway and witness, not the balancer.
      - targets: ["10.0.1.1:9294"]
        labels: {zone: ams}
      - targets: ["10.0.2.1:9294"]
        labels: {zone: fra}
