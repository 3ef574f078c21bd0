# For kind, minikube or Docker Desktop: one master, one executor, no MySQL. TLS and tokens stay on.
#   helm install test ./tiflow -f tiflow/values-laptop.yaml
serverMaster:
  replicas: 1
  storage: {size: 1Gi}
  config: |
    [metadata]
    memory-max = "128MiB"
    [archive]
    size-max = "128MiB"
    [data]
    quota = "128MiB"
  podDisruptionBudget: {enabled: false}
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
executor:
  replicas: 1
  slots: 4
  shmSize: 256Mi
  config: |
    [retention]
    logs-size = "256MiB"
  storage: {size: 1Gi}
  podDisruptionBudget: {enabled: false}
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}
metadata:
  mysql: {enabled: false}
