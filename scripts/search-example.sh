#!/usr/bin/env bash
# Downloads the model and the packages of examples/search into .tools/search, so that its tests need no network.
set -euo pipefail
cd "$(dirname "$0")/.."
repository=$PWD
mkdir -p .tools/search
cd .tools/search

cmp -s "$repository/examples/search/requirements.txt" requirements.txt && exit 0
"$repository/examples/search/download-model.sh"
"$repository/.venv/bin/python" -m pip --disable-pip-version-check --quiet download --only-binary :all: --dest wheels \
    -r "$repository/examples/search/requirements.txt"
cp "$repository/examples/search/requirements.txt" .
