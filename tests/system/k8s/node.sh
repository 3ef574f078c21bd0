#!/usr/bin/env bash
# A one-node Kubernetes in its own namespaces for mounts, network, processes and control groups. Everything ends when
# the first process in them ends. Needs root, control groups of version 1, and the programs of scripts/k8s-tools.sh.
#   node.sh up DIR IMAGES.tar   start a new cluster with the images of `docker save`; one must be pause:test
#   node.sh in DIR CMD...       run CMD on the node, where kubectl, ctr, Services and pods can be reached
#   node.sh down DIR            stop the cluster, and remove DIR
# The logs of Kubernetes are in DIR/log.
set -euo pipefail
if [ $# -lt 2 ]; then
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
fi
script=$(readlink -f "$0")
here=$(dirname "$script")
verb=$1 dir=$(readlink -m "$2")
shift 2
PATH=$(readlink -m "$here/../../../.tools/k8s/bin"):$PATH:/usr/sbin
export KUBECONFIG=$dir/super-admin.conf CONTAINERD_NAMESPACE=k8s.io
ADDRESS=10.200.0.1 SERVICES=10.96.0.0/16 # node/ repeats the address
CONTROLLERS=(cpu cpuacct cpuset memory devices freezer blkio pids)
VOLUMES=60

fail() {
    echo "node.sh: $*" >&2
    exit 1
}

# Runs a command until it succeeds.
await() { # WHAT CMD...
    local what=$1 deadline=$((SECONDS + 300))
    shift
    until "$@" >"$dir/log/await.log" 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "waited 300 s for $what: $(tail -n 3 "$dir/log/await.log")"
        sleep 0.5
    done
}

start() { # PROGRAM ARGS...
    "$@" >"$dir/log/$1.log" 2>&1 &
}

# Moves this process into new control groups below its current ones, so that the limits of the machine still apply.
enter_cgroups() {
    local one parent group
    for one in "${CONTROLLERS[@]}"; do
        parent=/sys/fs/cgroup/$one$(awk -F: -v one="$one" '$2 ~ "(^|,)" one "(,|$)" {print $3}' /proc/self/cgroup)
        [[ $parent != */tiflow-k8s-$$ ]] || continue # two controllers share a hierarchy
        group=$parent/tiflow-k8s-$$
        mkdir "$group"
        echo "$group" >>"$dir/cgroups"
        case $one in
        cpuset) cp "$parent/cpuset.cpus" "$parent/cpuset.mems" "$group" ;;
        # by default, the whole cluster would get as much of a busy machine as one process
        cpu) echo $((16 * 1024)) >"$group/cpu.shares" ;;
        esac
        echo $$ >"$group/cgroup.procs"
    done
}

remove_cgroups() {
    local group
    while read -r group; do
        [ ! -d "$group" ] || find "$group" -type d -delete || return 1
    done <"$dir/cgroups"
}

# Keeps Kubernetes from changing the files and the kernel settings of the machine.
isolate() {
    local one setting mounts
    mounts=$(awk '$3 == "cgroup" {print $2, $4}' /proc/mounts)
    umount --recursive /sys/fs/cgroup
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for one in "${CONTROLLERS[@]}"; do
        mkdir "/sys/fs/cgroup/$one"
        mount -t cgroup -o "$(grep -w "$one" <<<"$mounts" | cut -d' ' -f2)" cgroup "/sys/fs/cgroup/$one"
    done
    mount -t tmpfs tmpfs /run
    mount --bind "$dir/lib" /var/lib
    mount --bind "$dir/log" /var/log
    # the kubelet sets these for the whole machine, unless they already have these values
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        one=$(mktemp -p /run)
        echo "${setting#*=}" >"$one"
        mount --bind "$one" "/proc/sys/${setting%=*}"
    done
    hostname node
    ip link set lo up
    ip link add cni0 type bridge
    ip address add $ADDRESS/24 dev cni0
    ip link set cni0 up
    ip route add default dev cni0 # packets to Services need a route before iptables redirects them
}

create_keys() {
    local phase options=(--cert-dir "$dir/pki" --kubernetes-version "$(kubeadm version -o short)")
    for phase in ca apiserver-kubelet-client; do kubeadm init phase certs $phase "${options[@]}"; done
    kubeadm init phase certs sa --cert-dir "$dir/pki"
    options+=(--apiserver-advertise-address "$ADDRESS")
    kubeadm init phase certs apiserver "${options[@]}" --service-cidr $SERVICES
    kubeadm init phase kubeconfig super-admin "${options[@]}" --kubeconfig-dir "$dir"
}

# Prints a default storage class with empty volumes. Unlike hostPath, local volumes honor fsGroup, as cloud disks do.
storage() {
    local number
    echo "{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner,
        metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}}"
    for number in $(seq $VOLUMES); do
        mkdir -p "/var/lib/volumes/$number"
        echo "---
        {apiVersion: v1, kind: PersistentVolume, metadata: {name: local-$number}, spec: {storageClassName: local,
        capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce], local: {path: /var/lib/volumes/$number},
        nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}}}"
    done
}

boot() { # IMAGES.tar
    isolate
    cp -r "$here/node" /run/node
    cd "$dir"
    start containerd --config /run/node/containerd.toml
    start etcd --data-dir /run/etcd
    create_keys
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $ADDRESS \
        --service-cluster-ip-range $SERVICES --authorization-mode RBAC --client-ca-file pki/ca.crt \
        --tls-cert-file pki/apiserver.crt --tls-private-key-file pki/apiserver.key \
        --kubelet-client-certificate pki/apiserver-kubelet-client.crt --kubelet-client-key pki/apiserver-kubelet-client.key \
        --kubelet-preferred-address-types InternalIP --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file pki/sa.pub --service-account-signing-key-file pki/sa.key
    await containerd ctr version
    ctr images import "$1"
    await "the API server" kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --root-ca-file pki/ca.crt --service-account-private-key-file pki/sa.key
    start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    start kubelet --kubeconfig "$KUBECONFIG" --config /run/node/kubelet.yaml --node-ip $ADDRESS
    # the zeros keep the settings of the machine
    start kube-proxy --kubeconfig "$KUBECONFIG" --masquerade-all --conntrack-max-per-core 0 \
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    start coredns -conf /run/node/Corefile
    { echo ---; storage; } | kubectl create --validate=false -f -
    await "the node" kubectl wait --for condition=Ready node/node
    await "the controllers" kubectl get serviceaccount default
    touch "$dir/ready"
    wait -n || true
    fail "a part of Kubernetes has ended; still running: $(jobs -r | wc -l) of 8"
}

running() { # the pid may belong to another process by now
    grep -qsF "$dir" "/proc/$(cat "$dir/pid" 2>/dev/null || echo none)/cmdline"
}

first_process() {
    pgrep --parent "$(cat "$dir/pid")"
}

case $verb in
up)
    [ -f "${1:-}" ] || fail "IMAGES.tar = ${1:-}: must be a file from \`docker save\`"
    [ ! -e "$dir" ] || fail "DIR = $dir: must not exist; \`node.sh down $dir\` removes an old cluster"
    [ -e /sys/fs/cgroup/memory/tasks ] || fail "this machine has no control groups of version 1"
    mkdir -p "$dir/lib" "$dir/log"
    touch "$dir/cgroups"
    "$script" unshare "$dir" "$(readlink -f "$1")" </dev/null >"$dir/log/node.log" 2>&1 &
    echo $! >"$dir/pid"
    until [ -e "$dir/ready" ]; do
        kill -0 $! 2>/dev/null || fail "Kubernetes did not start: $(tail -n 5 "$dir"/log/*.log)"
        sleep 0.2
    done
    ;;
unshare)
    enter_cgroups
    exec unshare --mount --net --pid --cgroup --uts --ipc --fork --mount-proc --kill-child tini -- "$script" boot "$dir" "$1"
    ;;
boot) boot "$1" ;;
in)
    running || fail "no cluster is running in $dir"
    exec nsenter --target "$(first_process)" --mount --net --pid --uts --wd="$PWD" "$@"
    ;;
down)
    [ -e "$dir/pid" ] || fail "DIR = $dir: is not the directory of a cluster"
    if running; then kill -KILL "$(first_process)"; fi
    while running; do sleep 0.1; done
    await "the control groups to be empty" remove_cgroups
    rm -rf "$dir"
    ;;
*) fail "unknown command $verb: use up, in or down" ;;
esac
