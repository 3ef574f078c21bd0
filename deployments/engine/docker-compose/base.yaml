# Common settings of all services. The other files extend these.
services:
  mysql:
    image: ${TIFLOW_MYSQL_IMAGE:-mysql:8.4}
    environment:
      MYSQL_ROOT_PASSWORD_FILE: /keys/root-password
      MYSQL_DATABASE: tiflow
      MYSQL_USER: tiflow
      MYSQL_PASSWORD_FILE: /keys/password
    volumes: ["mysql:/var/lib/mysql", "keys-mysql:/keys:ro"]
    # Only masters can connect.
    networks: [database]
    healthcheck:
      test: ["CMD-SHELL", "mysqladmin -h127.0.0.1 -utiflow -p\"$$(cat /keys/password)\" ping"]
      interval: 2s
      timeout: 3s
      retries: 60
    restart: unless-stopped

  # Creates keys, tokens, passwords and data directories: Docker creates volumes and bind mounts as root, but masters do
  # not run as root. This container keeps running, so that Docker starts it again after a reboot.
  prepare:
    image: ${TIFLOW_IMAGE:-dataflow:test}
    user: "0:0"
    entrypoint: [tini, --, sh, /prepare.sh]
    environment: {MASTERS: "1", TIFLOW_DATA: "${TIFLOW_DATA:-}"}
    volumes:
      - ./prepare.sh:/prepare.sh:ro
      # the volume master-N, or the directory $TIFLOW_DATA/N
      - ${TIFLOW_DATA:-master-}${TIFLOW_DATA:+/}1:/masters/1
      - ${TIFLOW_DATA:-master-}${TIFLOW_DATA:+/}2:/masters/2
      - ${TIFLOW_DATA:-master-}${TIFLOW_DATA:+/}3:/masters/3
      - keys-masters:/keys/masters
      - keys-mysql:/keys/mysql
      - keys-executor-0:/keys/executor-0
      - keys-executor-1:/keys/executor-1
      - keys-executor-2:/keys/executor-2
      - keys-prometheus:/keys/prometheus
    tmpfs: [/run]
    labels: {tiflow.data: "${TIFLOW_DATA:-volumes}"}
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    healthcheck:
      test: [CMD, test, -e, /run/ready]
      interval: 5s
      start_period: 60s
    restart: unless-stopped

  process:
    image: ${TIFLOW_IMAGE:-dataflow:test}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # These files are in the host's memory, and all containers share the host's process ids.
    tmpfs: ["/tmp:mode=1777,size=${TIFLOW_TMP_SIZE:-1g}", "/data:uid=10001,gid=10001,size=${TIFLOW_TMP_SIZE:-1g}"]
    shm_size: ${TIFLOW_SHM_SIZE:-64m}
    pids_limit: ${TIFLOW_PIDS_LIMIT:-20000}
    restart: unless-stopped
    stop_grace_period: 20s
    # By default, Docker keeps the log of a container forever. These are the defaults of [log] file.
    logging: {driver: json-file, options: {max-size: 100m, max-file: "5"}}

  master:
    extends: process
    entrypoint:
      - /tiflow
      - master
      - --config=/config/master.toml
      - --data-dir=/var/lib/tiflow/master
      - --no-open-join
      - --ca-path=/keys/ca.pem
      - --ca-key-path=/keys/ca-key.pem
      - --tokens=ops:admin:/keys/ops.token
      - --tokens=prometheus:metrics:/keys/prometheus.token
      # A variable such as TIFLOW_EXECUTOR_0_PROJECTS=payroll,research binds that executor to these projects.
      - --tokens=executor-0:join${TIFLOW_EXECUTOR_0_PROJECTS:+=}${TIFLOW_EXECUTOR_0_PROJECTS:-}:/keys/executor-0.token
      - --tokens=executor-1:join${TIFLOW_EXECUTOR_1_PROJECTS:+=}${TIFLOW_EXECUTOR_1_PROJECTS:-}:/keys/executor-1.token
      - --tokens=executor-2:join${TIFLOW_EXECUTOR_2_PROJECTS:+=}${TIFLOW_EXECUTOR_2_PROJECTS:-}:/keys/executor-2.token
    networks: [default, database]
    environment:
      # the driver reads the password from this file
      TIFLOW_METADATA_URL: mysql+pymysql://tiflow@mysql:3306/tiflow?read_default_file=/keys/mysql.cnf
    volumes: ["./config:/config:ro", "keys-masters:/keys:ro"]

  executor:
    extends: process
    entrypoint:
      - /tiflow
      - executor
      - --config=/config/executor.toml
      - --no-open-join
      # not below /tmp, where it could not be hidden from tasks (docs/operate/sandbox.md)
      - --data-dir=/var/lib/tiflow/executor
      # runs the project `default`; the masters give each other project a uid
      - --sandbox-user=tiflow-task
      - --ca-path=/keys/ca.pem
      - --token-file=/keys/token
    # To run each project as its own user. Docker grants capabilities only to root. Tasks run without any.
    user: "0:0"
    cap_add: [CHOWN, KILL, SETGID, SETUID]
    # must cover shutdown-timeout and drain-timeout, the longest `grace` of a task, and 15 s more
    stop_grace_period: 10m
    volumes: ["./config:/config:ro", "/var/lib/tiflow/executor"]
