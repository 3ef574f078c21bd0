#!/usr/bin/env bash
# Installs a Python for Windows in .tools/windows, with the dependencies that tiflow has there, and prepares wine.
set -euo pipefail
cd "$(dirname "$0")/.."

for program in wine micromamba x86_64-w64-mingw32-ld; do
    command -v "$program" >/dev/null || { echo "$program is not installed; run scripts/test-setup.sh 3" >&2; exit 1; }
done
directory=$PWD/.tools/windows
version=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_python_version())')
[[ -e $directory/python/python.exe ]] ||
    micromamba create --quiet --yes --prefix "$directory/python" --platform win-64 --channel conda-forge "python=$version"
.venv/bin/uv pip install --quiet --python .venv/bin/python --python-platform windows --only-binary :all: \
    --target "$directory/python/Lib/site-packages" -r pyproject.toml
WINEPREFIX=$directory/wine WINEDEBUG=-all wine winecfg -v win10
# gRPC's TLS and cryptography get random numbers from a library that wine 8 lacks. Forward to an older function.
library=$directory/wine/drive_c/windows/system32/bcryptprimitives.dll
if [[ ! -e $library ]]; then
    printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$directory/random.def"
    x86_64-w64-mingw32-ld --shared --entry 0 -o "$library" "$directory/random.def"
fi
