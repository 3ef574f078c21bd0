global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: tiflow
    scheme: https
    tls_config: &tls {ca_file: /keys/ca.pem}
    authorization: &token {credentials_file: /keys/token}
    static_configs: &masters
      - targets: ["server-master-0:10250", "server-master-1:10250", "server-master-2:10250"]
  - job_name: tiflow-jobs
    metrics_path: /metrics/jobs
    scheme: https
    tls_config: *tls
    authorization: *token
    static_configs: *masters
