#!/usr/bin/env bash
# Runs the unit tests with each installed Python from 3.12 on. Arguments are passed to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."

newest_first() {
    { compgen -c python3. || true
      ls -d "${PYENV_ROOT:-$HOME/.pyenv}"/versions/3.*/bin/python3 2>/dev/null || true
    } | while read -r python; do
        version=$("$python" -c 'import sys, venv, ensurepip; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || continue
        echo "$version $(command -v "$python")"
    done | sort -t. -k2,2nr -u
}

found=$(newest_first | awk '{split($1, part, "."); if (part[2] >= 12) print}')
if [ -z "$found" ]; then
    echo "no Python 3.12 or newer is installed; install one, for example with pyenv" >&2
    exit 1
fi
while read -r version python; do
    directory=.tools/python-$version
    if [ ! -e "$directory/.done" ]; then
        rm -rf "$directory"
        "$python" -m venv "$directory"
        .venv/bin/uv pip install --quiet --require-hashes --python "$directory/bin/python" -r requirements-dev.lock ||
            "$directory/bin/python" -m pip --disable-pip-version-check --quiet install --require-hashes -r requirements-dev.lock
        touch "$directory/.done"
    fi
    "$directory/bin/python" scripts/register-checkout.py
    echo "---- Python $version"
    "$directory/bin/python" -m pytest -q --tiers=1,2,3 -n 4 --dist loadfile --no-loadscope-reorder \
        tests/unit "$@" </dev/null
done <<<"$found"
