# Shows alerts at port 9093. Add receivers here: https://prometheus.io/docs/alerting/latest/configuration/
route:
  receiver: page
  group_by: [alertname, cluster]
receivers:
  - name: page
