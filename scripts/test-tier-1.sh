#!/usr/bin/env bash
# Runs `make check` and the first tier of tests side by side. Arguments are passed to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."
log=$(mktemp)
trap 'rm -f "$log"' EXIT
# The libraries may have been installed without bytecode.
unset PYTHONDONTWRITEBYTECODE

# Without its cache, mypy keeps one core busy for a long time, so the tests do not wait for it.
make --no-print-directory check >"$log" 2>&1 &
check=$!

# Compile the tests once, instead of once in each pytest process. The real run reports any errors.
.venv/bin/python -m pytest --tiers=1 --collect-only -q >/dev/null || true
status=0
# These tests seldom wait, and each further process loads all of them and starts its own shared cluster.
TEST_PROCESSES=${TEST_PROCESSES:-3} scripts/pytest-parallel.sh --tiers=1 "$@" || status=$?

if ! wait $check; then
    cat "$log"
    echo "FAILED: make check" >&2
    exit 1
fi
exit $status
