#!/usr/bin/env bash
# Makes this checkout usable in place: `import tiflow` works in .venv, bin/tiflow starts tiflow, and so does `tiflow` when
# .venv is activated.
set -euo pipefail
cd "$(dirname "$0")/.."

.venv/bin/python scripts/register-checkout.py

mkdir -p bin
cat >bin/tiflow.new <<'LAUNCHER'
#!/bin/sh
# Created by `make engine`. -P: do not import modules from the current directory.
exec "$(dirname "$(readlink -f "$0")")/../.venv/bin/python" -P -m tiflow "$@"
LAUNCHER
chmod +x bin/tiflow.new
mv bin/tiflow.new bin/tiflow
ln -sfn "$PWD/bin/tiflow" .venv/bin/tiflow
