# All values with their defaults. Unknown keys are rejected (values.schema.json).

# Objects are named RELEASE-..., RELEASE-nameOverride-... or fullnameOverride-... Do not change these after installation.
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local
# Added to all objects and pods.
commonLabels: {}
commonAnnotations: {}

# Shared with a parent chart.
global:
  # Replaces the registry of all images.
  imageRegistry: ""
  imagePullSecrets: []
  # Used for each volume without a storageClassName.
  storageClass: ""

image:
  repository: dataflow
  tag: test
  registry: ""
  # sha256:..., replaces the tag
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Defaults for all pods. A component's labels and annotations are added to these; its other keys replace these.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# Applies to all pods except MySQL.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

serverMaster:
  # 1, 3, 5 or 7. Cannot be changed after installation; docs/operate/runbooks.md explains how to move a cluster.
  replicas: 3
  # Additional settings (TOML, see conf/master.toml). The chart sets addresses, peers, data-dir and [security].
  config: ""
  logLevel: info
  storage:
    # Holds the archive ([archive] size-max, 4 GiB) and two snapshots ([metadata] memory-max, 4 GiB each), plus
    # the data of schedules, and all data while fewer than two nodes have an executor (docs/operate/backups.md).
    # This size fits two projects with the default [data] quota of 8 GiB.
    size: 40Gi
    # If empty, global.storageClass or the cluster's default is used. "-" means no storage class.
    # `storage` also accepts accessModes, labels and annotations.
    storageClassName: ""
  # whenDeleted and whenScaled: Retain (the default) or Delete
  persistentVolumeClaimRetentionPolicy: {}
  # Also accepts maxUnavailable (default: 1) or minAvailable.
  podDisruptionBudget: {enabled: true}
  updateStrategy: {type: RollingUpdate}
  # Annotations for the StatefulSet.
  annotations: {}
  # hard: never two masters on one node; soft: avoid this if possible; none: ignore
  antiAffinity: soft
  topologyKey: kubernetes.io/hostname
  # Merged over the chart's probes; `enabled: false` removes a probe. Executors and MySQL also accept these keys.
  startupProbe: {}
  livenessProbe: {}
  readinessProbe: {}
  extraArgs: []

  # The remaining keys of this section are the "pod keys". They are also accepted by executor, executorGroups,
  # metadata.mysql, backup, tests, chaosTestCase and secretsJob.
  # Merged over `image` above.
  image: {}
  imagePullSecrets: []
  resources:
    # Request 1Gi for some hundred thousand waiting jobs or large results (docs/operate/systemd.md).
    requests: {cpu: 250m, memory: 256Mi}
    # Three times [metadata] memory-max, so that a master can install a snapshot while the quotas are full.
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
  # Merged over the chart's security contexts.
  podSecurityContext: {}
  containerSecurityContext: {}
  serviceAccount:
    create: false
    # If empty, the name is RELEASE-COMPONENT when `create` is true, and otherwise the namespace's default account.
    name: ""
    labels: {}
    annotations: {}
    automountServiceAccountToken: false
  nodeSelector: {}
  tolerations: []
  # A podAntiAffinity set here replaces antiAffinity.
  affinity: {}
  # A constraint without labelSelector uses the component's selector.
  topologySpreadConstraints: []
  priorityClassName: ""
  runtimeClassName: ""
  schedulerName: ""
  hostAliases: []
  dnsPolicy: ""
  dnsConfig: {}

# The executor group named "default". These values are also the defaults for all other groups. Accepts the pod keys.
executor:
  # Set to false to run only executorGroups.
  enabled: true
  replicas: 4
  # How many tasks an executor runs at once. 0 means the container's number of cores.
  slots: 0
  # Binds the group to these projects: even root in its pods gets nothing of another project. The group runs, and
  # scales for, only their tasks. You cannot change the list of an existing group, or use it with results.store.
  projects: []
  # An existing Secret with the group's join token, as described under `security`. Groups do not inherit it.
  joinSecret: ""
  # The account in the image that runs the project `default`. Each other project runs with its own uid. The executor
  # then runs as root with four capabilities, which the Pod Security Standard "baseline" allows.
  # Use "" for "restricted", or if tasks read the tokens of a service account, as for AWS or Azure. All tasks then run
  # as the executor's user, so the group serves only `default`, or its `projects` or `dedicated.projects`.
  taskUser: tiflow-task
  # Kubernetes replaces a pod that has more than this in /tmp. "" means no limit.
  tmpSize: 10Gi
  # The size of /dev/shm, whose files count toward the memory limit. A mount at /dev/shm replaces it.
  shmSize: 1Gi
  # The most processes and threads of one Unix user, counted across the pods of a node. An attempt may have half as
  # many. 0 means no limit.
  processesPerUser: 16384
  # Labels that jobs use to select executors. Values are strings without commas; quote numbers.
  # The chart adds group=NAME.
  labels: {}
  # Keeps other work away from these executors. With `projects`, they run only the tasks of those projects. With the
  # name of a label, such as group, they run only tasks that select that label.
  dedicated:
    projects: []
    label: ""
  # What an executor offers to tasks, for example {gpu: 2, memory: 6GiB}. Default: the limits of the container;
  # nvidia.com/gpu becomes gpu.
  taskResources: {}
  # Tasks inherit the variables of extraEnv, those of envFrom with a prefix, and these names or patterns, such as AWS_*.
  # All projects that run in the group get them. For the AWS_* of a service account, see taskUser.
  passEnv: []
  # Additional settings (TOML, see conf/executor.toml), such as [sandbox]. The chart sets addresses, join, data-dir,
  # slots, drain-timeout and [security].
  config: ""
  logLevel: info
  storage:
    # For logs, results, and the data that clients send with jobs, which is stored twice (docs/operate/backups.md).
    # The volume also holds the home directories of the projects.
    # This size fits [retention] logs-size, 10 GiB, and two projects with the default [data] quota of 8 GiB.
    size: 40Gi
    storageClassName: ""
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {memory: 4Gi}
  antiAffinity: soft
  topologyKey: kubernetes.io/hostname
  # When a pod is deleted, its running tasks have this long to finish. After that, they are stopped and restart
  # elsewhere. If you set only terminationGracePeriodSeconds, they have that long, minus taskGraceSeconds and 5 s.
  # drainSeconds: 50
  # Tasks that cannot run again, such as Celery tasks without acks_late, have nine minutes to finish. To allow more,
  # raise both this value and shutdown-timeout in `config`.
  # terminationGracePeriodSeconds: 600
  # Time that is reserved for stopped tasks to clean up. Set it to the longest `grace` of your tasks.
  taskGraceSeconds: 5
  # Maximum number of executors that are down for maintenance at the same time.
  maxUnavailable: 1
  podDisruptionBudget: {enabled: true}
  # Data, results and logs of jobs are on these volumes. Use whenScaled: Delete only with a shared store of results.
  persistentVolumeClaimRetentionPolicy: {}
  updateStrategy: {type: RollingUpdate}
  annotations: {}
  # Scales the executors to fit the running and waiting tasks. Overrides replicas, and requires slots or a CPU limit.
  autoscaling:
    enabled: false
    # keda: needs KEDA 2.14 or later. hpa: needs serviceMonitor and an adapter for external metrics.
    kind: keda
    # Only KEDA supports 0.
    minReplicas: 1
    maxReplicas: 10
    # How long tasks may keep running on an executor that is being removed. Replaces drainSeconds and
    # terminationGracePeriodSeconds, which then covers this time, and is at least ten minutes.
    drainSeconds: 86400
    # spec.behavior of the HorizontalPodAutoscaler
    behavior: {}
    annotations: {}
    # KEDA only: the seconds between checks, and the idle seconds before the last executor is removed.
    pollingInterval: 15
    cooldownPeriod: 300
    # KEDA queries the masters, or this Prometheus server if serverAddress is set. Also accepts authenticationRef and
    # all options of KEDA's Prometheus scaler.
    prometheus:
      serverAddress: ""

# Additional groups, each with its own StatefulSet. A group accepts the same keys as `executor` and inherits its
# values: maps are merged, and lists are replaced. null removes a key from nodeSelector, labels, taskResources,
# limits or requests.
# A group that sets serviceAccount.create does not inherit the account name.
executorGroups: {}
  # gpu:
  #   replicas: 2
  #   image: {repository: example.org/trainer, tag: "7"}
  #   resources: {limits: {nvidia.com/gpu: 1}}
  #   tolerations: [{key: nvidia.com/gpu, operator: Exists}]

# Where to keep large results. Without a store, the large results of a batch exist only on the executor's volume.
results:
  # file:///results, with a volume in extraVolumes that all executors share; or s3://… It is open to all projects.
  store: ""
  # true: allow autoscaling without a store. A task runs again if its result is read after its executor was removed.
  acceptReruns: false

# The Service RELEASE-server-master-api. Also accepts clusterIP, externalTrafficPolicy, ipFamilies, ipFamilyPolicy,
# loadBalancerClass, loadBalancerIP, loadBalancerSourceRanges, sessionAffinity.
service:
  type: ClusterIP
  labels: {}
  annotations: {}
  # The keys are grpc and http.
  nodePorts: {}

# For the dashboard and the REST API.
ingress:
  enabled: false
  className: ""
  # Masters serve TLS with their own CA. The chart configures this for nginx (ingress-nginx) and traefik.
  # With `other`, configure the controller yourself.
  controller: nginx
  # Names, or {host: NAME, paths: [{path: /, pathType: Prefix}]}
  hosts: []
  # spec.tls of the Ingress. Empty: the default certificate of the controller.
  tls: []
  # If true, the Ingress uses no TLS unless `tls` is set. Requests contain tokens, so use this only behind a load
  # balancer that terminates TLS.
  allowHttp: false
  labels: {}
  annotations: {}

# A CronJob that writes a backup to a volume, verifies it, and deletes old ones. Also accepts timeZone,
# startingDeadlineSeconds, annotations and the pod keys.
backup:
  enabled: false
  schedule: "17 * * * *"
  keep: 48
  # If true, the first backup is skipped too. A new claim may then stay unbound, which blocks `helm install --wait`.
  suspend: false
  activeDeadlineSeconds: 3000
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  # If empty, the chart creates the claim RELEASE-backup, which `helm uninstall` keeps.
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
    # Also accepts annotations, persistentVolumeClaimRetentionPolicy, extraArgs, the probes and the pod keys.
    enabled: true
    image: mysql:8.4
    imagePullPolicy: IfNotPresent
    # A Secret with password, root-password, and
    # url = mysql+pymysql://tiflow:PASSWORD@RELEASE-metastore-framework-mysql/tiflow
    existingSecret: ""
    # If empty, generated at installation and stored in the Secret RELEASE-metastore-framework-mysql, which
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

# All connections use TLS, and callers need a token. List existing Secrets here; secretsJob creates the others.
security:
  # tls.crt and tls.key of the certificate authority (CA). Only masters mount it.
  caSecret: ""
  # Each of these holds a `token` from `tiflow token create --offline`, and `ca.crt`, a copy of tls.crt of the CA.
  # One join token for all groups, instead of one for each. This rules out `projects`; prefer the groups' joinSecret:
  joinSecret: ""
  # For Prometheus:
  metricsSecret: ""
  # For `helm test` and chaosTestCase, with the role submitter:
  testSecret: ""
  # For backup, with the role admin:
  backupSecret: ""
  # For KEDA: tls.crt and tls.key from `tiflow cert issue --role metrics`, and ca.crt.
  autoscalerSecret: ""
  # If true, disables TLS and tokens. Anyone who can reach the ports, including every task, has full access.
  insecure: false

# A hook that creates the missing Secrets before an installation or upgrade. Accepts the pod keys except serviceAccount.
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
  # Pods in this namespace may reach the HTTP port if KEDA queries the masters.
  kedaNamespace: keda

# Also accepts annotations, scrapeTimeout, relabelings, metricRelabelings.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # Also serve and scrape the metrics of each executor, on port 10251.
  executors: false

# The alerts of docs/operate/monitoring.md. They select the metrics by the labels that serviceMonitor sets.
prometheusRule:
  enabled: false
  labels: {}
  # Address of your copy of docs/operate/runbooks.md, for the links in alerts.
  runbookUrl: docs/operate/runbooks.md
  annotations: {}
  # Additional rules.
  rules: []

# A ConfigMap with the dashboard. The Grafana sidecar finds it by these labels.
grafanaDashboard:
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}

# The pod of `helm test`. Accepts the pod keys.
tests:
  enabled: true
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}

# A Job that runs tasks and workflows, and fails if any work is lost, repeated or wrong. Disturb the cluster while it
# runs: delete pods, drain nodes, pause MySQL. The Job itself does not disturb anything.
#   kubectl logs -f job/RELEASE-chaos-test-case
#   kubectl wait --for=condition=complete --timeout=30m job/RELEASE-chaos-test-case
chaosTestCase:
  enabled: false
  duration: 20m
  # Number of concurrent jobs.
  jobs: 2
  # How long a job may take to make progress. Allow time for pods to restart.
  within: 5m
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}

# Additional objects, as maps or strings. They can use templates, such as {{ .Release.Name }}.
extraObjects: []
