# Most values of the chart, for test_helm_chart.py.
commonLabels: {team: data}
commonAnnotations: {example.org/owner: data}
clusterDomain: k8s.example.org
global:
  imageRegistry: mirror.example.org
  imagePullSecrets: [mirror]
  storageClass: fast
image:
  repository: example.org/tiflow
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
tolerations: [{key: dedicated, operator: Exists}]

secretsJob: &job
  podLabels: {tier: batch}
  podAnnotations: {sidecar.istio.io/inject: "false"}
  extraEnv: [{name: REGION, value: eu}]
  envFrom: [{prefix: APP_, configMapRef: {name: app}}]
  extraVolumes: [{name: scratch, emptyDir: {}}]
  extraVolumeMounts: [{name: scratch, mountPath: /scratch}]
  initContainers: [{name: first, image: busybox}]
  sidecars: [{name: beside, image: busybox}]
  lifecycle: {preStop: {exec: {command: ["true"]}}}
  podSecurityContext: {supplementalGroups: [7]}
  containerSecurityContext: {privileged: false}
  nodeSelector: {pool: batch}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: Exists}]}]
  topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]
  priorityClassName: high
  runtimeClassName: gvisor
  schedulerName: packer
  hostAliases: [{ip: 10.0.0.1, hostnames: [db]}]
  dnsPolicy: ClusterFirst
  dnsConfig: {options: [{name: ndots, value: "2"}]}
tests: *job
chaosTestCase: {<<: *job, enabled: true}
backup: {<<: *job, enabled: true, timeZone: Etc/UTC}
metadata:
  mysql: {<<: *job, password: "p@ss word", extraArgs: [--max-connections=500]}

serverMaster:
  <<: *job
  config: |
    [http]
    cluster-name = "production"
  serviceAccount: {create: true, annotations: {example.org/role: master}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  podDisruptionBudget: {minAvailable: 2}
  startupProbe: {enabled: false}
  livenessProbe: {tcpSocket: {port: grpc}}
  readinessProbe: {periodSeconds: 7}
executor:
  <<: *job
  slots: 4
  labels: {zone: eu}
  serviceAccount: {create: true}
executorGroups:
  gpu:
    image: {repository: trainer, tag: "7"}
    slots: 0
    taskUser: ""
    labels: {model: a100}
    dedicated: {projects: [research, ml], label: group}
    resources: {limits: {cpu: 2500m, memory: 8Gi, nvidia.com/gpu: 2}}
    autoscaling: {enabled: true, minReplicas: 0, maxReplicas: 20, behavior: {scaleDown: {stabilizationWindowSeconds: 60}}}
  hpa:
    autoscaling: {enabled: true, kind: hpa}
  prometheus:
    taskResources: {licenses: 3}
    autoscaling: {enabled: true, prometheus: {serverAddress: "http://prometheus:9090"}}
  spare: {replicas: 0, podDisruptionBudget: {enabled: false}}
  unused: {enabled: false}

service:
  type: LoadBalancer
  annotations: {example.org/internal: "true"}
  nodePorts: {http: 30250}
  loadBalancerSourceRanges: [10.0.0.0/8]
ingress:
  enabled: true
  className: nginx
  hosts: [tiflow.example.org, {host: api.example.org, paths: [{path: /api}]}]
networkPolicy: {enabled: true}
serviceMonitor: {enabled: true, executors: true, scrapeTimeout: 5s, relabelings: [{targetLabel: site, replacement: eu}]}
prometheusRule:
  enabled: true
  rules: [{alert: Always, expr: vector(1)}]
grafanaDashboard: {enabled: true}
extraObjects:
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: "{{ .Release.Name }}-extra"}}
  - |
    {apiVersion: v1, kind: ConfigMap, metadata: {name: app}}
results: {store: "file:///results"}
