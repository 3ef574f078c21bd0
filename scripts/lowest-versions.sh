#!/usr/bin/env bash
# Runs some tests of clusters with the lowest version of each dependency that pyproject.toml allows.
set -euo pipefail
cd "$(dirname "$0")/.."

directory=.tools/lowest-versions
python=$directory/bin/python
rm -rf "$directory"
# Old releases have no wheels for a new Python.
oldest=$(.venv/bin/python -c 'from tests.support.pythons import PYTHONS, python_of; print(python_of(PYTHONS[0]))')
.venv/bin/uv venv --quiet --python "$oldest" "$directory"
.venv/bin/uv pip install --quiet --compile-bytecode --python "$python" --resolution lowest-direct -r pyproject.toml
grep -oE '^(pytest|pytest-asyncio|hypothesis|pyyaml)==[^\]+' requirements-dev.lock |
    .venv/bin/uv pip install --quiet --python "$python" -r -
"$python" scripts/register-checkout.py

"$python" -m pytest -q --tiers=1,2,3 "$@" </dev/null \
    tests/unit/python/test_encoding.py \
    tests/unit/cli/test_cli.py::test_a_mistake_is_one_line_and_an_exit_code \
    tests/api/test_rest.py::test_a_job_is_submitted_read_retried_and_deleted \
    tests/system/security/test_tls.py::test_http_uses_tls \
    tests/api/test_jobs.py::test_a_forked_child_that_returns_from_its_task_does_not_affect_other_tasks \
    tests/system/faults/test_failover.py::test_all_results_that_were_lost_with_an_executor_are_computed_again_at_once
