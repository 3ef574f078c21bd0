#!/usr/bin/env bash
# Runs the simulations and the soak with new seeds, on a new Debian machine, as root: `nightly.sh DIRECTORY`.
# DIRECTORY receives the output, which names the seeds, and the logs and the record of a soak that has failed.
set -euo pipefail
mkdir -p "$1"
output=$(realpath "$1")
cd "$(dirname "$0")/.."

scripts/test-setup.sh 2
status=0
make sim 2>&1 | tee "$output/simulations.log" || status=1
make chaos ARGS="--logs $output/soak ${CHAOS_ARGS:-}" 2>&1 | tee "$output/soak.log" || status=1
exit $status
