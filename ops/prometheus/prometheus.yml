# An example configuration for Prometheus. The alert rules and the Grafana dashboards select these two job names.
# Each target is an admin listener. Set `admin.listen` to an address that Prometheus can reach (docs/monitoring.md).

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: glimpse-node
    static_configs:
      - targets: ["10.0.0.1:9295", "10.0.0.2:9295", "10.0.0.3:9295"]

  - job_name: glimpse-edge
    static_configs:
      - targets: ["10.0.0.4:9295"]
