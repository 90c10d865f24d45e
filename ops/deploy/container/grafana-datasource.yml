# For compose.yaml.
apiVersion: 1
datasources:
  - name: Prometheus of raftreg
    uid: raftreg-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    jsonData:
      timeInterval: 15s
