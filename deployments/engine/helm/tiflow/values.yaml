# All values with their defaults. Other keys are refused (values.schema.json).

image:
  repository: dataflow
  tag: test
  pullPolicy: IfNotPresent
imagePullSecrets: []

serverMaster:
  # 1, 3, 5 or 7. Cannot be changed after installation; docs/runbooks.md explains how to move a cluster.
  replicas: 3
  # Additional settings (TOML, see conf/master.toml). The chart sets addresses, peers, data-dir and [security].
  config: ""
  logLevel: info
  storage:
    size: 10Gi
    # empty: default storage class of the cluster
    storageClassName: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 2Gi}
  # hard: never two masters on one node; soft: avoid this if possible; none: ignore
  antiAffinity: soft
  topologyKey: kubernetes.io/hostname
  terminationGracePeriodSeconds: 30
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []

executor:
  replicas: 4
  # Tasks that run at the same time. 0: number of cores of the container
  slots: 0
  # User of the image that runs the tasks. The executor then runs as root with four capabilities, which the Pod Security
  # Standard "baseline" allows. For "restricted", use "": tasks run as the user of the executor and can read its key
  # and the join token.
  taskUser: tiflow-task
  labels: {}
  # Additional settings (TOML, see conf/executor.toml). The chart sets addresses, join, data-dir and [security].
  config: ""
  logLevel: info
  storage:
    size: 10Gi
    storageClassName: ""
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {memory: 4Gi}
  antiAffinity: soft
  topologyKey: kubernetes.io/hostname
  # When a pod is deleted, its running tasks have this time minus 10 s to end. Then they run elsewhere.
  terminationGracePeriodSeconds: 60
  # Maximum number of executors that are down for maintenance at the same time.
  maxUnavailable: 1
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []

# Database for the history of jobs.
metadata:
  mysql:
    # Install MySQL with this chart, in one pod. For production, use your own server (externalUrlSecret).
    enabled: true
    image: mysql:8.4
    # empty: generated at installation and stored in the Secret RELEASE-metastore-framework-mysql, which
    # `helm uninstall` keeps
    password: ""
    rootPassword: ""
    storage:
      size: 8Gi
      storageClassName: ""
    resources:
      requests: {cpu: 250m, memory: 512Mi}
      limits: {memory: 1Gi}
  # With mysql.enabled = false: name of a Secret whose key `url` is mysql+pymysql://USER:PASSWORD@HOST/DATABASE
  externalUrlSecret: ""

# All connections use TLS, and callers need a token. The chart creates each Secret that is not named here, and keeps it.
# Tools that only render the chart, such as Argo CD, would get new ones each time: name all four (docs/kubernetes.md).
security:
  # tls.crt and tls.key of the certificate authority (CA). Only masters get it.
  caSecret: ""
  # Each of these has a `token` from `tiflow token generate`, and `ca.crt`, a copy of tls.crt of the CA.
  # For executors, to join:
  joinSecret: ""
  # For Prometheus:
  metricsSecret: ""
  # For `helm test` and chaosTestCase, with the role submitter:
  testSecret: ""
  # true: no TLS and no tokens. Anyone who reaches the ports, including every task, can do everything.
  insecure: false

networkPolicy:
  # Allow connections to masters and executors only from this release and from pods with these labels.
  enabled: false
  clients: []

serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # Also serve and scrape the metrics of each executor, on port 10251.
  executors: false

# The alerts of docs/monitoring.md. They select the metrics by the labels that serviceMonitor sets.
prometheusRule:
  enabled: false
  labels: {}
  # Address of your copy of docs/runbooks.md, for the links in alerts.
  runbookUrl: docs/runbooks.md

# A ConfigMap with the dashboard. The sidecar of Grafana finds it by these labels.
grafanaDashboard:
  enabled: false
  labels: {grafana_dashboard: "1"}

# A Job that runs `fake` jobs and fails if one of them counts wrong. Disturb the cluster while it runs: delete pods,
# drain nodes, pause MySQL. The Job itself does not disturb anything.
#   kubectl logs -f job/RELEASE-chaos-test-case
#   kubectl wait --for=condition=complete --timeout=30m job/RELEASE-chaos-test-case
chaosTestCase:
  enabled: false
  duration: 20m
  # Number of jobs at the same time, and maximum number of workers of each. They need jobs * (workers + 1) slots.
  jobs: 2
  workers: 4
  # Time after the last change in which the counts of a job must be exact. Allow for the restart of pods.
  within: 5m
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
  nodeSelector: {}
  tolerations: []

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
