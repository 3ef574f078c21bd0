#!/usr/bin/env bash
# Installs a Python for Windows in .tools/windows, with the dependencies that tiflow has there, and prepares wine.
set -euo pipefail
cd "$(dirname "$0")/.."

for program in wine micromamba; do
    command -v "$program" >/dev/null || { echo "$program is not installed; see docs/testing.md" >&2; exit 1; }
done
directory=$PWD/.tools/windows
version=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_python_version())')
[[ -e $directory/python/python.exe ]] ||
    micromamba create --quiet --yes --prefix "$directory/python" --platform win-64 --channel conda-forge "python=$version"
# later releases of cryptography need a library that wine 8 lacks
.venv/bin/uv pip install --quiet --python .venv/bin/python --python-platform windows --only-binary :all: \
    --target "$directory/python/Lib/site-packages" -r pyproject.toml 'cryptography==42.0.5'
WINEPREFIX=$directory/wine WINEDEBUG=-all wine winecfg -v win10
