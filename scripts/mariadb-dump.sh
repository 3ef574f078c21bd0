#!/usr/bin/env bash
# Provides .tools/mariadb-dump for `make bench NAME=replicate`. If the machine lacks it, it is extracted from Debian's package.
set -euo pipefail
cd "$(dirname "$0")/.."
[ -x .tools/mariadb-dump ] && exit 0
mkdir -p .tools
if installed=$(command -v mariadb-dump); then
    ln -sf "$installed" .tools/mariadb-dump
    exit 0
fi
draft=$(mktemp -d)
trap 'rm -rf "$draft"' EXIT
if ! (cd "$draft" && apt-get download -qq mariadb-client && dpkg-deb -x ./*.deb .); then
    echo "mariadb-dump cannot be downloaded: run apt-get update, or install the client programs of MariaDB" >&2
    exit 1
fi
mv "$draft/usr/bin/mariadb-dump" .tools
