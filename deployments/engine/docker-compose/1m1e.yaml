# Cluster with one master and one executor.
#   ../run-engine.sh deploy ./deployments/engine/docker-compose/1m1e.yaml
name: tiflow

services:
  mysql:
    extends: {file: base.yaml, service: mysql}
    depends_on: {prepare: {condition: service_healthy}}
  prepare:
    extends: {file: base.yaml, service: prepare}
    environment: {MASTERS: "1"}
  server-master-0:
    extends: {file: base.yaml, service: master}
    command: [--name, server-master-0, --addr, "0.0.0.0:10240", --advertise-addr, "server-master-0:10240"]
    depends_on: {prepare: {condition: service_healthy}, mysql: {condition: service_healthy}}
    volumes: ["${TIFLOW_DATA:-master-}${TIFLOW_DATA:+/}1:/var/lib/tiflow/master"]
    ports: ["127.0.0.1:10240:10240", "127.0.0.1:10250:10250"]
  executor-0:
    extends: {file: base.yaml, service: executor}
    command: [--name, executor-0, --join, "server-master-0:10240", --addr, "0.0.0.0:10241", --advertise-addr, "executor-0:10241"]
    depends_on: {server-master-0: {condition: service_started}}
    volumes: ["keys-executor-0:/keys:ro"]
    labels: {tiflow.projects: "${TIFLOW_EXECUTOR_0_PROJECTS:-}"}

networks:
  database: {internal: true}

volumes:
  master-1: {}
  master-2: {}
  master-3: {}
  mysql: {}
  keys-masters: {}
  keys-mysql: {}
  keys-executor-0: {}
  keys-executor-1: {}
  keys-executor-2: {}
  keys-prometheus: {}
