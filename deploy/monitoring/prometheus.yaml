# An example for Prometheus. Each node reports only itself, so list all nodes, and no load balancer.
global:
  # A short incident stays in the metrics for one minute. Use at most 30 s for both.
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  # Use one job for each cluster. The alerts need a name that contains "crema".
  - job_name: crema
    # A user that can only read: ACL SETUSER metrics on >PASSWORD +info
    basic_auth: { username: metrics, password_file: metrics-password }
    # Without these two lines, the password is not encrypted. `crema ca` prints ca.pem.
    scheme: https
    tls_config: { ca_file: ca.pem }
    static_configs:
      - targets: ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"]
