# A Prometheus configuration for the installation in this directory. It is not a Kubernetes manifest. Paths are relative
# to this file. If you change the namespace, also change it in the names and the label below.
# See docs/operations/containers.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - remuda/alerts.yml
  - remuda/rules.yml

scrape_configs:
  - job_name: remuda
    scheme: https
    tls_config:
      ca_file: remuda/ca.pem
      # Discovery yields the pods' IP addresses, which are not in the certificate. All replicas have this name in it.
      server_name: remuda-0.remuda.remuda.svc
    authorization:
      credentials_file: remuda/prometheus.token
    # The headless service lists every replica, ready or not, so Prometheus needs no access to the Kubernetes API.
    dns_sd_configs:
      - names: [remuda.remuda.svc.cluster.local]
        type: A
        port: 7402
    relabel_configs:
      - {target_label: namespace, replacement: remuda}
