#!/bin/sh
# Runs as root in the container `prepare`. Creates the data directories of the masters, and the keys, tokens and
# passwords that do not exist yet. Each directory in /keys is a volume, which other containers mount as /keys.
set -eu
MASTER_UID=10001 PROMETHEUS_UID=65534

# The keys are created last, so keys beside a new volume belong to a cluster that has its data in a directory.
if test -z "$TIFLOW_DATA" && test -e /keys/masters/ca.pem && test "$(stat -c %u /masters/1)" != $MASTER_UID; then
    echo "TIFLOW_DATA is not set, but this cluster has its data in a directory, such as /tmp/df/master: set" \
        "TIFLOW_DATA to that directory, or remove the cluster with run-engine.sh stop" >&2
    exit 1
fi
for number in $MASTERS; do
    install -d -o $MASTER_UID -g $MASTER_UID -m 0700 "/masters/$number"
done

cd /keys/masters
umask 077
if ! test -e ca.pem; then
    rm -f ca-key.pem # left over from an interrupted start
    /tiflow cert ca .
fi
for name in ops prometheus executor-0 executor-1 executor-2; do
    test -s "$name.token" || /tiflow token create --offline >"$name.token"
done
# The MySQL image reads these files as root.
for file in /keys/mysql/password /keys/mysql/root-password; do
    test -s "$file" || od -An -N16 -tx1 /dev/urandom | tr -d ' ' >"$file"
done
printf '[client]\npassword=%s\n' "$(cat /keys/mysql/password)" >mysql.cnf.new
chown $MASTER_UID:$MASTER_UID mysql.cnf.new
mv mysql.cnf.new mysql.cnf # atomically, because masters may be running after a reboot
chown $MASTER_UID:$MASTER_UID ./*

# give NAME UID: copies the CA certificate and the token NAME into the volume NAME
give() {
    install -C -m 0444 ca.pem "/keys/$1/ca.pem"
    install -C -m 0400 -o "$2" -g "$2" "$1.token" "/keys/$1/token"
}
give prometheus $PROMETHEUS_UID
for name in executor-0 executor-1 executor-2; do
    give "$name" 0
done

touch /run/ready
exec sleep infinity
