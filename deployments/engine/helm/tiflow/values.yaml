# All values with their defaults. Other keys are refused (values.schema.json).

# Objects are named RELEASE-..., RELEASE-nameOverride-... or fullnameOverride-... Do not change these after installation.
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local
# For all objects and pods.
commonLabels: {}
commonAnnotations: {}

# Shared with a parent chart.
global:
  # Replaces the registry of all images.
  imageRegistry: ""
  imagePullSecrets: []
  # For each volume without a storageClassName.
  storageClass: ""

image:
  repository: dataflow
  tag: test
  registry: ""
  # sha256:..., replaces the tag
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# For all pods. A component adds to the labels and annotations, and replaces the others.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# For all pods but MySQL.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

serverMaster:
  # 1, 3, 5 or 7. Cannot be changed after installation; docs/runbooks.md explains how to move a cluster.
  replicas: 3
  # Additional settings (TOML, see conf/master.toml). The chart sets addresses, peers, data-dir and [security].
  config: ""
  logLevel: info
  storage:
    # For the archive ([archive] size-max, 4 GiB) and two snapshots ([metadata] memory-max, 4 GiB each). Also for large
    # checkpoints, the data of schedules, and all data while fewer than two nodes have an executor (docs/storage.md).
    # This size fits two projects with the default [data] quota of 8 GiB.
    size: 40Gi
    # Empty: global.storageClass, or the default of the cluster; "-": none. Also: accessModes, labels, annotations.
    storageClassName: ""
  # whenDeleted and whenScaled: Retain (the default) or Delete
  persistentVolumeClaimRetentionPolicy: {}
  # Also: maxUnavailable (default: 1) or minAvailable.
  podDisruptionBudget: {enabled: true}
  updateStrategy: {type: RollingUpdate}
  # Of the StatefulSet.
  annotations: {}
  # hard: never two masters on one node; soft: avoid this if possible; none: ignore
  antiAffinity: soft
  topologyKey: kubernetes.io/hostname
  # Merged over the probes of the chart; `enabled: false` removes one. Executors and MySQL have these keys, too.
  startupProbe: {}
  livenessProbe: {}
  readinessProbe: {}
  extraArgs: []

  # The pod keys. executor, executorGroups, metadata.mysql, backup, tests, chaosTestCase and secretsJob have them, too.
  # Merged over `image` above.
  image: {}
  imagePullSecrets: []
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    # Three times [metadata] memory-max, for a master that installs a snapshot while the quotas are used up.
    limits: {memory: 12Gi}
  extraEnv: []
  envFrom: []
  # A volume named tmp replaces the emptyDir at /tmp.
  extraVolumes: []
  extraVolumeMounts: []
  initContainers: []
  sidecars: []
  # The Service still sends requests to a pod for a moment after its deletion.
  lifecycle: {preStop: {exec: {command: [sleep, "3"]}}}
  terminationGracePeriodSeconds: 30
  podLabels: {}
  podAnnotations: {}
  # Merged over those of the chart.
  podSecurityContext: {}
  containerSecurityContext: {}
  serviceAccount:
    create: false
    # Empty: RELEASE-COMPONENT with `create`, otherwise the default account of the namespace.
    name: ""
    labels: {}
    annotations: {}
    automountServiceAccountToken: false
  nodeSelector: {}
  tolerations: []
  # A podAntiAffinity in it replaces antiAffinity.
  affinity: {}
  # A constraint without labelSelector gets that of the component.
  topologySpreadConstraints: []
  priorityClassName: ""
  runtimeClassName: ""
  schedulerName: ""
  hostAliases: []
  dnsPolicy: ""
  dnsConfig: {}

# The group of executors with the name "default", and the defaults of all other groups. Also: the pod keys.
executor:
  # false: only executorGroups
  enabled: true
  replicas: 4
  # Tasks that run at the same time. 0: number of cores of the container
  slots: 0
  # User of the image that runs the tasks. The executor then runs as root with four capabilities, which the Pod Security
  # Standard "baseline" allows. For "restricted", use "": tasks run as the user of the executor, in the weaker sandbox
  # "basic". Tasks also need "" to read the tokens of a service account, as for AWS or Azure.
  taskUser: tiflow-task
  # Labels by which jobs select executors. Values are texts without commas; quote numbers. The chart adds group=NAME.
  labels: {}
  # What an executor offers to tasks, for example {gpu: 2, memory: 6GiB}. Default: the limits of the container;
  # nvidia.com/gpu becomes gpu.
  taskResources: {}
  # Tasks inherit the variables of extraEnv, those of envFrom with a prefix, and these names or patterns, such as AWS_*.
  # For the AWS_* of a service account, see taskUser.
  passEnv: []
  # Additional settings (TOML, see conf/executor.toml), such as [sandbox]. The chart sets addresses, join, data-dir,
  # slots, drain-timeout and [security].
  config: ""
  logLevel: info
  storage:
    # For logs, results, and the data that clients send with jobs, which is stored twice (docs/storage.md).
    # This size fits [retention] logs-size, 10 GiB, and two projects with the default [data] quota of 8 GiB.
    size: 40Gi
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
  podDisruptionBudget: {enabled: true}
  # Data, results and logs of jobs are on these volumes. Use whenScaled: Delete only with a shared store of results.
  persistentVolumeClaimRetentionPolicy: {}
  updateStrategy: {type: RollingUpdate}
  annotations: {}
  # As many executors as the running and waiting tasks need. Replaces replicas; needs slots or a CPU limit.
  autoscaling:
    enabled: false
    # keda: needs KEDA 2.14 or later. hpa: needs serviceMonitor and an adapter for external metrics.
    kind: keda
    # 0 only with KEDA
    minReplicas: 1
    maxReplicas: 10
    # Time that the tasks of a removed executor have to end. Replaces terminationGracePeriodSeconds.
    drainSeconds: 86400
    # spec.behavior of the HorizontalPodAutoscaler
    behavior: {}
    annotations: {}
    # KEDA, in seconds: interval of its checks, and idle time before it removes the last executor.
    pollingInterval: 15
    cooldownPeriod: 300
    # KEDA asks the masters, or with serverAddress this Prometheus. Also: authenticationRef, and all options of
    # KEDA's Prometheus scaler.
    prometheus:
      serverAddress: ""

# Further groups, each with its own StatefulSet. A group has the keys of `executor`: maps are merged over those of
# `executor`, and lists replace them. null removes a key of nodeSelector, labels, taskResources, limits or requests.
# With its own serviceAccount.create, a group does not inherit the name of the account.
executorGroups: {}
  # gpu:
  #   replicas: 2
  #   image: {repository: example.org/trainer, tag: "7"}
  #   resources: {limits: {nvidia.com/gpu: 1}}
  #   tolerations: [{key: nvidia.com/gpu, operator: Exists}]

# Large results. Without a store, those of batches are only on the volume of their executor.
results:
  # file:///results, with a volume in extraVolumes that all executors share; or s3://…, with an image that has s3fs
  store: ""
  # true: allow autoscaling without a store. A task runs again if its result is read after its executor was removed.
  acceptReruns: false

# The Service RELEASE-server-master-api. Also: clusterIP, externalTrafficPolicy, ipFamilies, ipFamilyPolicy,
# loadBalancerClass, loadBalancerIP, loadBalancerSourceRanges, sessionAffinity.
service:
  type: ClusterIP
  labels: {}
  annotations: {}
  # grpc and http
  nodePorts: {}

# For the dashboard and the REST API.
ingress:
  enabled: false
  className: ""
  # Masters have TLS with their own CA. For nginx (ingress-nginx) and traefik, the chart configures that; with other, you do.
  controller: nginx
  # Names, or {host: NAME, paths: [{path: /, pathType: Prefix}]}
  hosts: []
  # spec.tls of the Ingress. Empty: the default certificate of the controller.
  tls: []
  # true: no TLS unless `tls` is set. Only behind a load balancer that ends TLS, because requests contain tokens.
  allowHttp: false
  labels: {}
  annotations: {}

# A CronJob that writes a backup to a volume, verifies it, and deletes old ones. Also: timeZone,
# startingDeadlineSeconds, annotations and the pod keys.
backup:
  enabled: false
  schedule: "17 * * * *"
  keep: 48
  # true: also no first backup. A new claim may then stay unbound, which blocks `helm install --wait`.
  suspend: false
  activeDeadlineSeconds: 3000
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  # Empty: the chart creates the claim RELEASE-backup, which `helm uninstall` keeps.
  existingClaim: ""
  storage:
    size: 20Gi
    storageClassName: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}

# Database that mirrors all jobs, and keeps them after they have expired on the masters.
metadata:
  mysql:
    # Install MySQL with this chart, in one pod. For production, use your own server (externalUrlSecret).
    # Also: annotations, persistentVolumeClaimRetentionPolicy, extraArgs, the probes and the pod keys.
    enabled: true
    image: mysql:8.4
    imagePullPolicy: IfNotPresent
    # A Secret with password, root-password, and
    # url = mysql+pymysql://tiflow:PASSWORD@RELEASE-metastore-framework-mysql/tiflow
    existingSecret: ""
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
    podSecurityContext:
      runAsNonRoot: true
      runAsUser: 999
      runAsGroup: 999
      fsGroup: 999
      seccompProfile: {type: RuntimeDefault}
  # With mysql.enabled = false: name of a Secret whose key `url` is mysql+pymysql://USER:PASSWORD@HOST/DATABASE
  externalUrlSecret: ""
  externalUrlSecretKey: url

# All connections use TLS, and callers need a token. Name existing Secrets here; secretsJob creates the others.
security:
  # tls.crt and tls.key of the certificate authority (CA). Only masters get it.
  caSecret: ""
  # Each of these has a `token` from `tiflow token create --offline`, and `ca.crt`, a copy of tls.crt of the CA.
  # For executors, to join:
  joinSecret: ""
  # For Prometheus:
  metricsSecret: ""
  # For `helm test` and chaosTestCase, with the role submitter:
  testSecret: ""
  # For backup, with the role admin:
  backupSecret: ""
  # For KEDA: tls.crt and tls.key from `tiflow cert issue --role metrics`, and ca.crt.
  autoscalerSecret: ""
  # true: no TLS and no tokens. Anyone who reaches the ports, including every task, can do everything.
  insecure: false

# A hook that creates the missing Secrets before an installation or upgrade. Also: the pod keys but serviceAccount.
secretsJob:
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}

networkPolicy:
  # Allow connections to masters and executors only from this release and from these peers.
  enabled: false
  clients: []
  # Peers that reach only the HTTP port of masters, such as the ingress controller.
  httpClients: []
  # Its pods reach that port if KEDA asks the masters.
  kedaNamespace: keda

# Also: annotations, scrapeTimeout, relabelings, metricRelabelings.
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
  annotations: {}
  # Additional rules.
  rules: []

# A ConfigMap with the dashboard. The sidecar of Grafana finds it by these labels.
grafanaDashboard:
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}

# The pod of `helm test`. Also: the pod keys.
tests:
  enabled: true
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}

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

# Further objects, as maps or texts. They can use templates, such as {{ .Release.Name }}.
extraObjects: []
