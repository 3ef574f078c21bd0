#!/usr/bin/env bash
# Installs what `make engine_unit_test` needs apart from Python packages: the venv module, a MariaDB server for the tests
# marked mysql, strace for tests of failing disks, iproute2 for cut links, promtool, and CPython's own tests of executors.
# It needs root and Debian; on other systems it prints instructions.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$PATH:/usr/sbin:/usr/local/sbin"

# Extracts one file from a package. To install the package would replace the running Python.
fetch_cpython_tests() {
    local draft
    draft=$(mktemp -d)
    trap 'rm -rf "$draft"' RETURN
    mkdir -p "$(dirname $cpython)"
    (cd "$draft" && apt-get download -qq libpython3.11-testsuite && dpkg-deb -x ./*.deb .) &&
        mv "$draft/usr/lib/python3.11/test/$(basename $cpython)" $cpython
}

# Extracts promtool, too. To install its package would start a Prometheus server.
fetch_promtool() {
    local draft package=prometheus
    draft=$(mktemp -d)
    trap 'rm -rf "$draft"' RETURN
    mkdir -p .tools
    [ -z "$(apt-cache madison promtool 2>/dev/null)" ] || package=promtool # a separate package since Debian 13
    (cd "$draft" && apt-get download -qq $package && dpkg-deb -x ./*.deb .) && mv "$draft/usr/bin/promtool" .tools
}

missing=()
"${PYTHON:-python3}" -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3-venv)
# The core packages have only the programs: they start no service and create no database.
command -v mariadbd >/dev/null && command -v mariadb-install-db >/dev/null ||
    missing+=(mariadb-server-core mariadb-client-core)
command -v strace >/dev/null || missing+=(strace)
command -v ip >/dev/null || missing+=(iproute2)
command -v curl >/dev/null || missing+=(curl) # for the health check of the image
command -v tmux >/dev/null || missing+=(tmux) # for `tiflow top`
command -v chromium >/dev/null || missing+=(chromium fonts-dejavu-core) # for the dashboard
cpython=.tools/cpython/test_concurrent_futures.py
[ ${#missing[@]} -eq 0 ] && [ -e $cpython ] && [ -x .tools/promtool ] && exit 0

if [ "$(id -u)" = 0 ] && [ -e /etc/debian_version ]; then
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -qq
    [ ${#missing[@]} -eq 0 ] || apt-get install -y -qq --no-install-recommends "${missing[@]}"
    [ -e $cpython ] || fetch_cpython_tests || echo "CPython's tests of executors cannot be downloaded" >&2
    [ -x .tools/promtool ] || fetch_promtool || echo "promtool cannot be downloaded" >&2
    exit 0
fi
[ ${#missing[@]} -eq 0 ] || echo "Missing: ${missing[*]}. On Debian and Ubuntu: sudo apt-get install ${missing[*]}" >&2
echo "Without MariaDB (mariadbd, mariadb-install-db) the tests marked mysql are skipped, or fail if CI=true." >&2
echo "Without .tools/promtool, a part of Prometheus, the tests of alerts are skipped, or fail if CI=true." >&2
echo "Without chromium the tests of the dashboard are skipped, or fail if CI=true." >&2
echo "Without tmux the test of tiflow top is skipped, or fails if CI=true." >&2
echo "Without strace the tests of failing disks are skipped." >&2
echo "Without $cpython, which is Lib/test of CPython 3.11, its tests are skipped, or fail if CI=true." >&2
