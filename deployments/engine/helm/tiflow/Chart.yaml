apiVersion: v2
name: tiflow
description: A highly available distributed task scheduler. Three masters replicate the state with Raft; executors run the tasks.
type: application
version: 1.0.0-dev0  # Helm needs SemVer
appVersion: 1.0.0.dev0
kubeVersion: ">=1.25.0-0"
