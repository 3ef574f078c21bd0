apiVersion: v2
name: tiflow
description: A highly available distributed task scheduler. Three masters replicate the state with Raft; executors run the tasks.
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.25.0-0"
