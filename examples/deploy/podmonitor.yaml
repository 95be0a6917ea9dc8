# Makes the Prometheus Operator scrape the pods of raycluster.yaml.
# See docs/operations/platforms.md.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: kv
  labels: {release: PROMETHEUS-RELEASE}  # must match the podMonitorSelector of your Prometheus
spec:
  selector: {matchLabels: {ray.io/cluster: kv}}
  podMetricsEndpoints:
    - port: metrics
      interval: 15s  # the alerts must see the metric that marks a shutdown, which lasts about 20 s
      # Ray refuses a scrape without its token, which KubeRay keeps in a Secret with the RayCluster's name.
      authorization: {credentials: {name: kv, key: auth_token}}
