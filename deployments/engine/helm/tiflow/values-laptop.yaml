# For kind, minikube or Docker Desktop: one master, one executor, no MySQL. TLS and tokens stay on.
#   helm install test ./tiflow -f tiflow/values-laptop.yaml
serverMaster:
  replicas: 1
  storage: {size: 1Gi}
  config: |
    [archive]
    size-max = "256MiB"
  podDisruptionBudget: {enabled: false}
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
executor:
  replicas: 1
  slots: 4
  storage: {size: 1Gi}
  podDisruptionBudget: {enabled: false}
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}
metadata:
  mysql: {enabled: false}
