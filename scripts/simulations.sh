#!/usr/bin/env bash
# Runs all simulations, even if one fails: `simulations.sh COUNT [ARGUMENT...]`. The simulation of Raft runs COUNT seeds,
# and each of the slower simulations runs a fifth as many. The seeds are new, unless `--base` names the first one.
set -euo pipefail
cd "$(dirname "$0")/.."

status=0
for simulation in raft storage durable sched; do
    count=$1
    [ $simulation = raft ] || count=$(((count + 4) / 5))
    echo "---- tests.sim.$simulation"
    .venv/bin/python -m tests.sim.$simulation "$count" "${@:2}" || status=1
done
exit $status
