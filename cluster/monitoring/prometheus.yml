# A complete Prometheus configuration for a cluster that was set up with `remuda cluster init` and `remuda join`.
# Replace the targets with your own. Paths are relative to this file. See docs/operations/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - remuda/alerts.yml
  - remuda/rules.yml

scrape_configs:
  # Give each cluster its own job. List every replica by the address in its certificate, and not a load balancer.
  - job_name: remuda
    scheme: https
    tls_config:
      ca_file: remuda/ca.pem
    authorization:
      credentials_file: remuda/prometheus.token
    static_configs:
      - targets: ["10.0.0.1:7402", "10.0.0.2:7402", "10.0.0.3:7402"]

  # Agents have self-signed certificates, which Prometheus cannot verify. They need no token, so do not send them one.
  - job_name: remuda-agents
    scheme: https
    tls_config:
      insecure_skip_verify: true
    static_configs:
      - targets: ["host-1:7502"]
