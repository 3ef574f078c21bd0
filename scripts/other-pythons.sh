#!/usr/bin/env bash
# Tests what users install, in a new copy of this checkout:
#
#   other-pythons.sh demo              `make engine` and `make demo` with each Python from 3.11 to the newest
#   other-pythons.sh unlocked [ARG...] the first tier and the agents, with the newest Python and dependencies
#
# The Pythons come from conda-forge. If TIFLOW_TEST_PYTHON names an interpreter, only that interpreter is tested.
set -euo pipefail
cd "$(dirname "$0")/.."
checkout=$PWD
oldest_minor=11

scratch=$(mktemp -d /var/tmp/tiflow-pythons-XXXXXX)
trap 'rm -rf "$scratch"' EXIT
chmod 755 "$scratch" # some tests run tasks as another user

# Sets `python` to the newest interpreter whose version begins with VERSION.
install_python() { # VERSION
    if ! command -v micromamba >/dev/null; then
        echo "micromamba is not installed; install it, or name an interpreter in TIFLOW_TEST_PYTHON" >&2
        exit 1
    fi
    flock "$(command -v micromamba)" \
        micromamba create --quiet --yes --prefix "$scratch/python-$1" --override-channels --channel conda-forge "python=$1"
    python=$scratch/python-$1/bin/python
}

# The copy includes the changes that are not committed yet.
enter_new_copy() {
    echo "---- $("$python" --version)"
    cd "$checkout"
    rm -rf "$scratch/tiflow"
    git clone --quiet --no-checkout . "$scratch/tiflow"
    git ls-files -z --cached --others --exclude-standard |
        tar --create --null --files-from - --ignore-failed-read | tar --extract --directory "$scratch/tiflow"
    cd "$scratch/tiflow"
    git reset --quiet
}

run_demo() {
    enter_new_copy
    make --no-print-directory engine PYTHON="$python"
    make --no-print-directory demo PYTHON="$python"
}

test_demo() {
    local minor newest_minor
    run_demo
    [ -z "${TIFLOW_TEST_PYTHON:-}" ] || return 0
    newest_minor=$("$python" -c 'import sys; print(sys.version_info.minor)')
    for ((minor = newest_minor - 1; minor >= oldest_minor; minor--)); do
        install_python "3.$minor"
        run_demo
    done
}

# `make check` does not run, because the new rules of a linter do not affect users.
test_unlocked() { # PYTEST_ARG...
    enter_new_copy
    PYTHON=$python scripts/test-setup.sh 1
    PYTHON=$python scripts/venv.sh
    .venv/bin/python -m pip --disable-pip-version-check --quiet install uv
    # uv prints the versions that it has chosen, which help to explain a failure.
    .venv/bin/uv pip install --compile-bytecode --python .venv/bin/python --extra dev -r pyproject.toml
    scripts/install.sh
    CI=true TEST_PROCESSES=${TEST_PROCESSES:-3} scripts/pytest-parallel.sh --tiers=1 "$@"
    # Only these tests notice that a release of pydantic-ai has changed its hooks for engines.
    [ $# -gt 0 ] || CI=true scripts/pytest-parallel.sh --tiers=2,3 tests/api/test_pydantic_ai*.py
}

if ! declare -F "test_${1:-}" >/dev/null; then
    echo "usage: $0 demo | unlocked [PYTEST_ARG...]" >&2
    exit 2
fi
if [ -n "${TIFLOW_TEST_PYTHON:-}" ]; then
    python=$("$TIFLOW_TEST_PYTHON" -c 'import sys; print(sys.executable)')
else
    install_python 3
fi
"test_$1" "${@:2}"
