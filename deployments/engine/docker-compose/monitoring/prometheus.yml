global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: tiflow
    static_configs: &masters
      - targets: ["server-master-0:10250", "server-master-1:10250", "server-master-2:10250"]
  - job_name: tiflow-jobs
    metrics_path: /metrics/jobs
    static_configs: *masters
