# Leave this file out if Grafana knows your Prometheus: each dashboard lets you choose the data source.
apiVersion: 1
datasources:
  - name: Prometheus of raftreg
    uid: raftreg-prometheus
    type: prometheus
    access: proxy
    url: http://localhost:9090
    jsonData:
      timeInterval: 15s
