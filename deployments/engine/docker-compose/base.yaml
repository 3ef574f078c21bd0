# Common settings of all services. The other files extend these.
services:
  mysql:
    image: ${TIFLOW_MYSQL_IMAGE:-mysql:8.4}
    environment:
      MYSQL_ROOT_PASSWORD: ${TIFLOW_MYSQL_ROOT_PASSWORD:-root}
      MYSQL_DATABASE: tiflow
      MYSQL_USER: tiflow
      MYSQL_PASSWORD: ${TIFLOW_MYSQL_PASSWORD:-tiflow}
    volumes: ["mysql:/var/lib/mysql"]
    # Only masters can connect: tasks could try the default passwords.
    networks: [database]
    healthcheck:
      test: ["CMD-SHELL", "mysqladmin -h127.0.0.1 -utiflow -p\"$$MYSQL_PASSWORD\" ping"]
      interval: 2s
      timeout: 3s
      retries: 60
    restart: unless-stopped

  # Docker creates missing bind mounts as root, but masters do not run as root. This container keeps running, so that
  # Docker starts it again after a reboot, which may have emptied /tmp.
  prepare:
    image: ${TIFLOW_IMAGE:-dataflow:test}
    user: "0:0"
    entrypoint: ["tini", "--", "sh", "-ceu"]
    command: ["for n in $$MASTERS; do install -d -o 10001 -g 10001 -m 0700 /masters/$$n; done; exec sleep infinity"]
    environment: {MASTERS: "1"}
    volumes: ["${TIFLOW_DATA:-/tmp/df/master}:/masters"]
    labels: {tiflow.data: "${TIFLOW_DATA:-/tmp/df/master}"}
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    healthcheck:
      test: ["CMD-SHELL", "for n in $$MASTERS; do test $$(stat -c %u /masters/$$n) = 10001 || exit 1; done"]
      interval: 5s
    restart: unless-stopped

  process:
    image: ${TIFLOW_IMAGE:-dataflow:test}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: ["/tmp:mode=1777", "/data:uid=10001,gid=10001"]
    restart: unless-stopped
    stop_grace_period: 20s

  master:
    extends: process
    networks: [default, database]
    environment:
      TIFLOW_METADATA_URL: mysql+pymysql://tiflow:${TIFLOW_MYSQL_PASSWORD:-tiflow}@mysql:3306/tiflow
    volumes: ["./config:/config:ro"]

  executor:
    extends: process
    # To run tasks as the user tiflow-task. Docker gives capabilities only to root. Tasks have none.
    user: "0:0"
    cap_add: [CHOWN, KILL, SETGID, SETUID]
    volumes: ["./config:/config:ro", "/tmp/df/executor"]
