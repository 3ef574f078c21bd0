# `make help` lists the targets for users. There is one virtual environment, .venv, for running and developing. Files in
# it record what was installed, so a second `make` does nothing.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

PYTHON ?= python3
PY := .venv/bin/python
PIP := $(PY) -m pip --disable-pip-version-check --quiet install --require-hashes
PROTOS := $(wildcard tiflow/v1/*.proto tiflow/rpc/*.proto tiflow/raft/wire/*.proto)
INTEGRATIONS := .tools/integrations
N ?= 2000
COMPILE = --compile-bytecode

##@ Run

.PHONY: engine
engine: bin/tiflow  ## Install everything needed to run tiflow; creates bin/tiflow
	@# with PYTHONDONTWRITEBYTECODE, each command would otherwise compile its modules again
	@$(PY) -m compileall -qq tiflow || true
	$(if $(filter engine,$(MAKECMDGOALS)),@echo "tiflow is installed. Next: . .venv/bin/activate && tiflow dev")

.PHONY: demo
demo: engine  ## Run a job on a local cluster, and kill the leader and an executor while it runs
	$(PY) examples/demo.py

.PHONY: dev
dev: engine  ## Run a cluster on this machine until Ctrl-C
	bin/tiflow dev

##@ Develop

.PHONY: dev-setup
dev-setup: .venv/.dev engine  ## Install everything needed to develop tiflow, in .venv

.PHONY: check
check: dev-setup  ## Check style, formatting, types and import layers
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .
	$(PY) -m mypy
	.venv/bin/lint-imports

# Templates are not formatted: in htm, a line break next to a tag or a value removes a space.
PRETTIER = npx --yes prettier@3.10.3 --print-width 118 --embedded-language-formatting off \
	'tiflow/web/static/**/*.{js,css}' '!tiflow/web/static/vendor/**'

# Format the JavaScript and CSS of the dashboard (npm).
.PHONY: web-fmt
web-fmt:
	$(PRETTIER) --write --list-different

# Check the formatting, names and types of the dashboard (npm).
.PHONY: web-check
web-check:
	$(PRETTIER) --check
	npx --yes --package typescript@7.1.2 tsc --project tests/system/dashboard/tsconfig.json

.PHONY: fmt
fmt: dev-setup  ## Format the code and fix what the linter can fix
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

.PHONY: docs
docs: dev-setup  ## Build the documentation in site/
	$(PY) docs/generate.py
	$(PY) -m sphinx --fail-on-warning -b html docs site

.PHONY: clean
clean:  ## Remove all generated files, including .venv
	rm -rf .venv bin dist site .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find tiflow tests bench -name __pycache__ -prune -exec rm -rf {} +

##@ Test

.PHONY: engine_unit_test
engine_unit_test:  ## Install, check, and run the first tier of tests; .ci/run adds the second
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || scripts/test-setup.sh 1
	@# the first tier imports only a small part of the libraries, and caches the bytecode of that part itself
	scripts/test-setup.sh 1 & beside=$$!; $(MAKE) --no-print-directory dev-setup COMPILE= && wait $$beside
	@scripts/test-tier-1.sh $(ARGS)

.PHONY: test-all
test-all: dev-setup  ## Run the long tests that a release needs; ONLY=help lists all parts
	@scripts/test-all.sh $(ONLY) $(if $(ONLY),$(ARGS))

.PHONY: sim
sim: dev-setup  ## Run the simulations and the property tests with new seeds: N=2000
	scripts/simulations.sh $(N) $(ARGS)
	$(PY) -m pytest -q tests/unit -m hypothesis --hypothesis-profile=random

.PHONY: chaos
chaos: dev-setup  ## Soak a cluster in faults for 45 minutes (needs root): ARGS="--seconds 120"
	$(PY) -m tests.system.chaos $(ARGS)

.PHONY: bench
bench: dev-setup  ## List the benchmarks, or run one: NAME=failover ARGS=--help
	@$(PY) -m bench $(NAME) $(ARGS)

##@ Ship

.PHONY: engine_image
engine_image:  ## Build the Docker image dataflow:test
	deployments/engine/run-engine.sh build

.PHONY: wheel
wheel: .venv/.created  ## Build the wheels of tiflow and tiflow-client in dist/
	rm -f dist/tiflow-*.whl dist/tiflow_client-*.whl
	$(PY) -m pip --disable-pip-version-check --quiet wheel --no-deps -w dist . packaging/client

IMAGE = tiflow
BASE = docker.io/library/python:3.15-slim

.PHONY: release
release: dev-setup  ## Build and sign a release in dist/: KEY=FILE [IMAGE=NAME]
	@$(PY) scripts/release.py --key "$(KEY)" --image "$(IMAGE)" --base "$(BASE)"

.PHONY: publish
publish: release  ## Build a release, and upload its Python packages to PyPI: KEY=FILE
	$(PY) -m twine upload --skip-existing dist/*.whl "dist/tiflow-$$(bin/tiflow --version).tar.gz"

# ---- rarely needed; CONTRIBUTING.md describes them

# Generate the gRPC code from the .proto files. Generated code needs libraries that are at least as new as its
# generator, so this release must match the lower bound of protobuf.
.PHONY: proto
proto: dev-setup
	.venv/bin/uv run --quiet --isolated --no-project --python 3.11 --with grpcio-tools==1.62.3 \
	    python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. --grpc_python_out=. $(PROTOS)

# Download and check the libraries of the dashboard, and write them to tiflow/web/static/vendor (npm).
.PHONY: web-vendor
web-vendor:
	$(PYTHON) scripts/web-vendor.py

# Pin all dependencies, with hashes. The lock for development is universal, because no release of numpy has wheels for
# both the oldest and the newest Python. It comes first, so that users get the versions that the tests have run with.
# ARGS=--upgrade takes the latest releases.
.PHONY: lock
lock: dev-setup
	.venv/bin/uv pip compile $(LOCK_FORMAT) --universal --extra dev pyproject.toml -o requirements-dev.lock
	.venv/bin/uv pip compile $(LOCK_ARGS) -c requirements-dev.lock --extra s3 pyproject.toml -o requirements.lock
	.venv/bin/uv pip compile $(LOCK_ARGS) -c requirements.lock pyproject.toml tests/system/integrations/requirements.in \
	    -o tests/system/integrations/requirements.lock
	grep -o 'hatchling==[0-9.]*' pyproject.toml | head -n 1 | \
	    .venv/bin/uv pip compile $(LOCK_ARGS) - -o deployments/engine/docker/requirements-build.lock
LOCK_FORMAT := --quiet --generate-hashes --no-header --no-annotate --no-emit-index-url --python-version 3.11 $(ARGS)
LOCK_ARGS := $(LOCK_FORMAT) --python-platform linux

.PHONY: help
help:
	@awk -F ':.*## ' '/^##@/ {print substr($$0, 5)} /^[a-z_-]+:.*## / {printf "  make %-18s %s\n", $$1, $$2}' Makefile
	@echo "Rarely needed: lock, proto, web-check, web-fmt, web-vendor"

# ---- files

# if PYTHON is set, recreate .venv unless it uses this Python
.venv/.created: scripts/venv.sh $(if $(filter file,$(origin PYTHON)),,always)
	PYTHON="$(PYTHON)" scripts/venv.sh

.PHONY: always
always:

.venv/.engine: requirements.lock .venv/.created
	$(PIP) -r requirements.lock
	touch $@

# uv is much faster than pip. Fall back to pip, which supports more package sources.
.venv/.dev: requirements-dev.lock .venv/.created
	sed -n '/^uv==/,/[^\\]$$/p' requirements-dev.lock >.venv/uv.lock
	{ $(PIP) -r .venv/uv.lock && .venv/bin/uv pip install --quiet $(COMPILE) --require-hashes --python $(PY) \
	    -r requirements-dev.lock; } || $(PIP) -r requirements-dev.lock
	touch $@ .venv/.engine

# Jupyter, Dask and Prefect are large, so they are not in .venv.
$(INTEGRATIONS)/.installed: tests/system/integrations/requirements.lock | dev-setup
	rm -rf $(@D)
	.venv/bin/uv venv --quiet --python $(PY) $(@D)
	.venv/bin/uv pip install --quiet --compile-bytecode --require-hashes --python $(@D) -r $<
	pwd >"$$($(@D)/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/tiflow-checkout.pth"
	touch $@

bin/tiflow: scripts/install.sh scripts/register-checkout.py pyproject.toml .venv/.engine
	scripts/install.sh
