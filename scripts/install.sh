#!/usr/bin/env bash
# Makes this checkout usable in place: `import tiflow` works in .venv, bin/tiflow starts tiflow, and so does `tiflow` when
# .venv is activated. (`pip install -e` would need hatchling, which is otherwise only needed to build a wheel.)
set -euo pipefail
cd "$(dirname "$0")/.."

site=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
pwd >"$site/tiflow-checkout.pth"
# for the fixture tiflow_cluster, as in pyproject.toml
info="$site/tiflow_checkout-0.dist-info"
mkdir -p "$info"
printf 'Metadata-Version: 2.1\nName: tiflow-checkout\nVersion: 0\n' >"$info/METADATA"
printf '[pytest11]\ntiflow = tiflow.pytest_plugin\n' >"$info/entry_points.txt"

mkdir -p bin
cat >bin/tiflow.new <<'LAUNCHER'
#!/bin/sh
# Created by `make engine`. -P: do not import modules from the current directory.
exec "$(dirname "$(readlink -f "$0")")/../.venv/bin/python" -P -m tiflow "$@"
LAUNCHER
chmod +x bin/tiflow.new
mv bin/tiflow.new bin/tiflow
ln -sfn "$PWD/bin/tiflow" .venv/bin/tiflow
