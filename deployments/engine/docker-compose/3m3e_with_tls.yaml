# Cluster with three masters and three executors, with mutual TLS on all connections.
#   ../run-engine.sh deploy ./deployments/engine/docker-compose/3m3e_with_tls.yaml
name: tiflow

services:
  mysql:
    extends: {file: base.yaml, service: mysql}
  prepare:
    extends: {file: base.yaml, service: prepare}
    environment: {MASTERS: "1 2 3"}
  # Creates a certificate authority for this cluster in a volume that only this container mounts. Each other container
  # gets a volume with its own key. `run-engine.sh stop` removes them.
  certificates:
    image: ${TIFLOW_IMAGE:-dataflow:test}
    user: "0:0"
    entrypoint: ["sh", "-ceu"]
    command:
      - |
        test -e /certs/ca.pem || /tiflow cert ca /certs
        test -e /certs/ops.pem || /tiflow cert issue /certs ops
        for name in $$(ls /issued); do
          test -e /certs/$$name.pem || /tiflow cert issue /certs $$name --host $$name --host localhost --host 127.0.0.1
          case $$name in executor-*) owner=0 ;; *) owner=10001 ;; esac
          install -C -m 0644 /certs/ca.pem /certs/$$name.pem /issued/$$name
          install -C -m 0600 -o $$owner -g $$owner /certs/$$name-key.pem /issued/$$name
        done
    volumes:
      - certificates:/certs
      - certs-server-master-0:/issued/server-master-0
      - certs-server-master-1:/issued/server-master-1
      - certs-server-master-2:/issued/server-master-2
      - certs-executor-0:/issued/executor-0
      - certs-executor-1:/issued/executor-1
      - certs-executor-2:/issued/executor-2
    network_mode: none
    healthcheck: {disable: true}
  server-master-0:
    extends: {file: base.yaml, service: master}
    command: [master, --config, /config/master_tls.toml, --name, server-master-0, --addr, "0.0.0.0:10240", --advertise-addr, "server-master-0:10240", --peers, "server-master-0:10240,server-master-1:10240,server-master-2:10240", --ca-path, /certs/ca.pem, --cert-path, /certs/server-master-0.pem, --key-path, /certs/server-master-0-key.pem]
    depends_on: {prepare: {condition: service_healthy}, mysql: {condition: service_healthy}, certificates: {condition: service_completed_successfully}}
    volumes: ["${TIFLOW_DATA:-/tmp/df/master}/1:/tmp/df/master", "certs-server-master-0:/certs:ro"]
    ports: ["127.0.0.1:10240:10240", "127.0.0.1:10250:10250"]
    environment: {TIFLOW_CA_PATH: /certs/ca.pem, TIFLOW_CERT_PATH: /certs/server-master-0.pem, TIFLOW_KEY_PATH: /certs/server-master-0-key.pem}
  server-master-1:
    extends: {file: base.yaml, service: master}
    command: [master, --config, /config/master_tls.toml, --name, server-master-1, --addr, "0.0.0.0:10240", --advertise-addr, "server-master-1:10240", --peers, "server-master-0:10240,server-master-1:10240,server-master-2:10240", --ca-path, /certs/ca.pem, --cert-path, /certs/server-master-1.pem, --key-path, /certs/server-master-1-key.pem]
    depends_on: {prepare: {condition: service_healthy}, mysql: {condition: service_healthy}, certificates: {condition: service_completed_successfully}}
    volumes: ["${TIFLOW_DATA:-/tmp/df/master}/2:/tmp/df/master", "certs-server-master-1:/certs:ro"]
    ports: ["127.0.0.1:11240:10240", "127.0.0.1:11250:10250"]
    environment: {TIFLOW_CA_PATH: /certs/ca.pem, TIFLOW_CERT_PATH: /certs/server-master-1.pem, TIFLOW_KEY_PATH: /certs/server-master-1-key.pem}
  server-master-2:
    extends: {file: base.yaml, service: master}
    command: [master, --config, /config/master_tls.toml, --name, server-master-2, --addr, "0.0.0.0:10240", --advertise-addr, "server-master-2:10240", --peers, "server-master-0:10240,server-master-1:10240,server-master-2:10240", --ca-path, /certs/ca.pem, --cert-path, /certs/server-master-2.pem, --key-path, /certs/server-master-2-key.pem]
    depends_on: {prepare: {condition: service_healthy}, mysql: {condition: service_healthy}, certificates: {condition: service_completed_successfully}}
    volumes: ["${TIFLOW_DATA:-/tmp/df/master}/3:/tmp/df/master", "certs-server-master-2:/certs:ro"]
    ports: ["127.0.0.1:12240:10240", "127.0.0.1:12250:10250"]
    environment: {TIFLOW_CA_PATH: /certs/ca.pem, TIFLOW_CERT_PATH: /certs/server-master-2.pem, TIFLOW_KEY_PATH: /certs/server-master-2-key.pem}
  executor-0:
    extends: {file: base.yaml, service: executor}
    command: [executor, --config, /config/executor_tls.toml, --sandbox-user, tiflow-task, --name, executor-0, --join, "server-master-0:10240,server-master-1:10240,server-master-2:10240", --addr, "0.0.0.0:10241", --advertise-addr, "executor-0:10241", --ca-path, /certs/ca.pem, --cert-path, /certs/executor-0.pem, --key-path, /certs/executor-0-key.pem]
    depends_on: {server-master-0: {condition: service_started}, server-master-1: {condition: service_started}, server-master-2: {condition: service_started}}
    volumes: ["certs-executor-0:/certs:ro"]
  executor-1:
    extends: {file: base.yaml, service: executor}
    command: [executor, --config, /config/executor_tls.toml, --sandbox-user, tiflow-task, --name, executor-1, --join, "server-master-0:10240,server-master-1:10240,server-master-2:10240", --addr, "0.0.0.0:10241", --advertise-addr, "executor-1:10241", --ca-path, /certs/ca.pem, --cert-path, /certs/executor-1.pem, --key-path, /certs/executor-1-key.pem]
    depends_on: {server-master-0: {condition: service_started}, server-master-1: {condition: service_started}, server-master-2: {condition: service_started}}
    volumes: ["certs-executor-1:/certs:ro"]
  executor-2:
    extends: {file: base.yaml, service: executor}
    command: [executor, --config, /config/executor_tls.toml, --sandbox-user, tiflow-task, --name, executor-2, --join, "server-master-0:10240,server-master-1:10240,server-master-2:10240", --addr, "0.0.0.0:10241", --advertise-addr, "executor-2:10241", --ca-path, /certs/ca.pem, --cert-path, /certs/executor-2.pem, --key-path, /certs/executor-2-key.pem]
    depends_on: {server-master-0: {condition: service_started}, server-master-1: {condition: service_started}, server-master-2: {condition: service_started}}
    volumes: ["certs-executor-2:/certs:ro"]

networks:
  database: {internal: true}

volumes:
  mysql: {}
  certificates: {}
  certs-server-master-0: {}
  certs-server-master-1: {}
  certs-server-master-2: {}
  certs-executor-0: {}
  certs-executor-1: {}
  certs-executor-2: {}
