#!/usr/bin/env bash
# Runs pytest with the given arguments in several processes, one test file at a time in each.
set -euo pipefail
cd "$(dirname "$0")/.."

# Tests of faults often wait for a timeout, so there are more processes than the two cores of a small machine.
processes=${TEST_PROCESSES:-4}
# Cache bytecode even if PYTHONDONTWRITEBYTECODE is set, because every process loads all tests.
unset PYTHONDONTWRITEBYTECODE
exec .venv/bin/python -m pytest -n "$processes" --dist loadfile --no-loadscope-reorder --durations=10 "$@"
