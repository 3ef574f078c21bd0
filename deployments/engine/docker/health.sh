#!/bin/bash
# Health check of a container: a master must be ready (it knows the leader and has caught up), an executor must listen.
# Uses the default ports. It runs every few seconds, so it does not start Python.

listens() {
    (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null
}

if ! listens 10250; then
    listens 10241
    exit
fi
for scheme in http https; do
    # --insecure: the certificate is for the public host name, not for 127.0.0.1
    curl --silent --fail --insecure --noproxy '*' --max-time 3 --output /dev/null "$scheme://127.0.0.1:10250/readyz"
    case $? in
    0) exit 0 ;;
    22) exit 1 ;; # the master answers, but is not ready
    esac
done
exit 1
