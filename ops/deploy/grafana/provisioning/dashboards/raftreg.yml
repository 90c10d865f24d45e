apiVersion: 1
providers:
  - name: raftreg
    folder: raftreg
    type: file
    options:
      path: /var/lib/grafana/dashboards/raftreg
