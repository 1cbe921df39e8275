apiVersion: 1
datasources:
  - name: Ticketlock
    uid: ticketlock
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    jsonData:
      # Must be the scrape interval in prometheus.yml, because Grafana computes $__rate_interval from it.
      timeInterval: 5s
