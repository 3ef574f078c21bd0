apiVersion: v2
name: tiflow
description: A highly available distributed task scheduler. Three masters replicate the state with Raft; executors run the tasks.
type: application
version: 0.4.0  # Helm needs SemVer
appVersion: 0.4.0
kubeVersion: ">=1.25.0-0"
