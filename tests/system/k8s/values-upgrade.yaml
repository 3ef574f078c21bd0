# Added by the upgrade. The annotations replace all pods.
serverMaster:
  podAnnotations: {example.org/upgraded: "true"}
executor:
  podAnnotations: {example.org/upgraded: "true"}
executorGroups:
  extra:
    replicas: 2
    # as in a namespace with the Pod Security Standard "restricted"
    taskUser: ""
    terminationGracePeriodSeconds: 600
backup:
  enabled: true
