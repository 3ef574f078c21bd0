# Two projects on two bound groups, for a namespace that enforces the Pod Security Standard "restricted".
executor: {enabled: false, taskUser: ""}
executorGroups:
  single: {enabled: false}
  # the name of one group begins with the name of the other
  gpu: {replicas: 1, projects: [research]}
  gpu-big: {replicas: 2, projects: [billing]}
metadata:
  mysql: {enabled: false}
