# The default values, except that all pods fit on a node with two cores.
serverMaster:
  resources: {requests: {cpu: 100m}}
executor:
  slots: 2
  resources: {requests: {cpu: 100m}}
executorGroups:
  # for tasks that must meet in one pod
  single: {replicas: 1, dedicated: {label: group}}
metadata:
  mysql:
    resources: {requests: {cpu: 100m}}
