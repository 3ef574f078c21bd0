global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: tiflow
    scheme: https
    tls_config: {ca_file: /keys/ca.pem}
    authorization: {credentials_file: /keys/token}
    static_configs:
      - targets: ["server-master-0:10250", "server-master-1:10250", "server-master-2:10250"]
