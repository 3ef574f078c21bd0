#!/usr/bin/env bash
# Installs the programs of the one-node Kubernetes (tests/system/k8s/node.sh). Needs root on Debian.
# Debian has no Kubernetes servers and no CoreDNS, so these come from conda-forge, into .tools/k8s.
set -euo pipefail
cd "$(dirname "$0")/.."
prefix=$PWD/.tools/k8s
debian=(conntrack containerd containernetworking-plugins etcd-server iproute2 iptables procps runc tini)
forge=(kubernetes-server=1.34.3 kubernetes-node=1.34.3 kubernetes-client=1.34.3 coredns=1.8.4)

if [ "$(cat "$prefix/.done" 2>/dev/null)" != "${forge[*]}" ]; then
    if ! conda=$(command -v micromamba || command -v mamba || command -v conda); then
        echo "Kubernetes is installed from conda-forge: install micromamba, mamba or conda" >&2
        exit 1
    fi
    rm -rf "$prefix"
    "$conda" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "${forge[@]}"
    echo "${forge[*]}" >"$prefix/.done"
fi

if ! dpkg --status "${debian[@]}" >/dev/null 2>&1; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -y -qq --no-install-recommends "${debian[@]}"
fi
