# `make help` lists the targets for users. There is one virtual environment, .venv, for running and developing. Files in
# it record what was installed, so a second `make` does nothing.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

PYTHON ?= python3
PY := .venv/bin/python
PIP := $(PY) -m pip --disable-pip-version-check --quiet install --require-hashes
PROTOS := $(wildcard tiflow/rpc/*.proto tiflow/raft/*.proto)
INTEGRATIONS := .tools/integrations
N ?= 2000

##@ Run

.PHONY: engine
engine: bin/tiflow  ## Install everything to run tiflow; creates bin/tiflow
	@# with PYTHONDONTWRITEBYTECODE, each command would otherwise compile its modules again
	@$(PY) -m compileall -qq tiflow || true
	$(if $(filter engine,$(MAKECMDGOALS)),@echo "tiflow is installed. Next: . .venv/bin/activate && tiflow dev")

.PHONY: demo
demo: engine  ## Run a job on a local cluster and kill the leader meanwhile
	$(PY) examples/demo.py

.PHONY: dev
dev: engine  ## Run 3 masters and 2 executors on this machine until Ctrl-C
	bin/tiflow dev

##@ Develop

.PHONY: dev-setup
dev-setup: .venv/.dev engine  ## Install everything to develop tiflow, in .venv

.PHONY: check
check: dev-setup  ## Check style, formatting, types and import directions
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .
	$(PY) -m mypy
	.venv/bin/lint-imports

# Templates are not formatted: in htm, a line break next to a tag or a value removes a space.
PRETTIER = npx --yes prettier@3.6.2 --print-width 118 --embedded-language-formatting off \
	'tiflow/web/static/**/*.{js,css}' '!tiflow/web/static/vendor/**'

.PHONY: web-fmt
web-fmt:  ## Format the JavaScript and CSS of the dashboard (npm)
	$(PRETTIER) --write --list-different

.PHONY: web-check
web-check:  ## Check the formatting, names and types of the dashboard (npm)
	$(PRETTIER) --check
	npx --yes --package typescript@5.9.3 tsc --project tests/system/dashboard/tsconfig.json

.PHONY: fmt
fmt: dev-setup  ## Format the code and fix what the linter can fix
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

.PHONY: docs
docs: dev-setup  ## Build the documentation as a site with search and an API reference: site/index.html
	$(PY) -m sphinx --fail-on-warning -b html docs site

.PHONY: test
test: dev-setup  ## Run the fast tests: unit and golden
	$(PY) -m pytest tests/unit

.PHONY: other_pythons
other_pythons:  ## Run the fast tests with each other installed Python from 3.12 on
	scripts/other-pythons.sh $(PYTEST_ARGS)

.PHONY: lowest_versions
lowest_versions: dev-setup  ## Run a small cluster with the lowest versions of dependencies that pyproject.toml allows
	scripts/lowest-versions.sh

.PHONY: engine_unit_test
engine_unit_test:  ## Install everything and run all checks and tests, as CI does; PYTEST_ARGS="-k word" selects tests
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || scripts/test-setup.sh
	@# run downloads and computation in parallel
	scripts/test-setup.sh & beside=$$!; $(MAKE) --no-print-directory dev-setup && wait $$beside
	{ scripts/deploy-tools.sh && { $(CACHE_BYTECODE) || true; }; } & beside=$$!; $(MAKE) --no-print-directory check && wait $$beside
	$(TEST_ENV) $(PY) -m pytest -n $(TEST_PROCESSES) --dist loadfile --no-loadscope-reorder --durations=10 $(PYTEST_ARGS)
# Cache bytecode even if PYTHONDONTWRITEBYTECODE is set: all test processes load all tests, and tiflow starts often.
CACHE_BYTECODE := $(PY) -m compileall -q tiflow tests && PYTHONDONTWRITEBYTECODE= $(PY) -m pytest --collect-only -q >/dev/null
# Tests of clusters mostly wait, so there are more processes than cores, and time limits are longer.
TEST_PROCESSES := 4
TEST_ENV := TIFLOW_TEST_SLOWDOWN=$${TIFLOW_TEST_SLOWDOWN:-2}

.PHONY: rest_test
rest_test: dev-setup  ## Test the REST API with generated requests (downloads schemathesis); REST_ARGS="-n 200" for more
	$(PY) -m tests.system.rest $(REST_ARGS)

.PHONY: integrations_test
integrations_test: $(INTEGRATIONS)/.installed  ## Test tiflow with Jupyter, Dask and Prefect, and run docs/compare.md
	$(TEST_ENV) $(INTEGRATIONS)/bin/python -m pytest tests/system/integrations -o 'python_files=with_*.py' \
	    -o faulthandler_timeout=0 $(PYTEST_ARGS)

.PHONY: sim
sim: dev-setup  ## Test consensus with N new random schedules (N=2000), storage and durable jobs with N/5; prints how to repeat a failure
	$(PY) -m tests.sim.raft $(N) $(SIM_ARGS)
	$(PY) -m tests.sim.storage $$((($(N) + 4) / 5)) $(SIM_ARGS)
	$(PY) -m tests.sim.durable $$((($(N) + 4) / 5)) $(SIM_ARGS)

.PHONY: chaos
chaos: dev-setup  ## Test a cluster with faults for two minutes (root, iproute2, mkfs.ext4, iptables, MariaDB)
	$(PY) -m tests.system.chaos $(CHAOS_ARGS)

.PHONY: chaos-metadata
chaos-metadata: dev-setup  ## Test clusters under load whose MariaDB is killed or stopped for a minute
	TIFLOW_OUTAGE_S=60 $(PY) -m pytest tests/system/faults/test_database_outage.py tests/system/framework/test_framework.py -k "database" -s

.PHONY: chaos-replicate
chaos-replicate: dev-setup  ## Replicate 10,000,000 rows under load while processes and databases are killed; CHAOS_ARGS=--help
	$(PY) -m tests.system.replicate.chaos $(CHAOS_ARGS)

.PHONY: mysql_test
mysql_test: dev-setup  ## Test the metadata database and replicate with a real MySQL 9 (as root on Debian: downloads it)
	scripts/mysql-server.sh
	CI=true TIFLOW_TEST_MYSQL=$(CURDIR)/.tools/mysql $(PY) -m pytest tests/system/metadata tests/system/faults/test_database_outage.py \
	    tests/system/storage/test_disaster.py tests/system/storage/test_retention.py tests/system/storage/test_checkpoints.py \
	    tests/system/replicate tests/system/replicate/test_replicate.py $(PYTEST_ARGS)

.PHONY: sandbox_test
sandbox_test: dev-setup  ## Test the sandbox on the kernels of Debian 12 and 13, in qemu (root); SANDBOX_ARGS=--help
	$(PY) -m compileall -q tiflow tests
	$(PY) -m tests.system.security.kernels $(SANDBOX_ARGS)

##@ Deploy

.PHONY: engine_image
engine_image:  ## Build the docker image dataflow:test
	deployments/engine/run-engine.sh build

.PHONY: wheel
wheel: dev-setup  ## Build dist/tiflow-*.whl and dist/tiflow_client-*.whl
	rm -f dist/tiflow-*.whl dist/tiflow_client-*.whl
	$(PY) -m pip --disable-pip-version-check --quiet wheel --no-deps --no-build-isolation -w dist . packaging/client

.PHONY: deploy_test
deploy_test: dev-setup  ## Test the image and the docker-compose clusters on a real Docker engine (takes minutes)
	scripts/deploy-tools.sh
	$(PY) -m tests.system.deploy.live $(DEPLOY_ARGS)

.PHONY: k8s_test
k8s_test: dev-setup  ## Test the helm chart on a real Kubernetes with one node (takes minutes); K8S_ARGS=--help
	scripts/deploy-tools.sh
	$(PY) -m tests.system.k8s.live $(K8S_ARGS)

.PHONY: install_test
install_test: dev-setup  ## Test install.sh with running processes, and pip with both distributions (takes minutes)
	$(PY) -m pytest tests/system/deploy/installation.py tests/system/deploy/distributions.py -o faulthandler_timeout=0 $(PYTEST_ARGS)

.PHONY: windows_test
windows_test: dev-setup  ## Test the client with a Python for Windows (needs wine and micromamba)
	scripts/windows-python.sh
	$(PY) -m pytest tests/system/deploy/windows.py -o faulthandler_timeout=0 $(PYTEST_ARGS)

##@ Release

IMAGE = tiflow
BASE = docker.io/library/python:3.11-slim

.PHONY: release
release: dev-setup  ## Build and sign all files of a release in dist/: KEY=FILE [IMAGE=NAME] (docs/release.md)
	@$(PY) scripts/release.py --key "$(KEY)" --image "$(IMAGE)" --base "$(BASE)"

.PHONY: release_test
release_test: dev-setup  ## Build a release, and install each file without a network (root on Debian; takes minutes)
	scripts/deploy-tools.sh
	$(PY) -m tests.system.release.live $(RELEASE_ARGS)

##@ Measure

.PHONY: bench
bench: dev-setup  ## List the benchmarks, or run one: NAME=failover ARGS=--help
	@$(PY) -m bench $(NAME) $(ARGS)

##@ Maintain

# Generated code needs libraries that are at least as new as its generator, so this release must match the lower
# bound of protobuf.
.PHONY: proto
proto: dev-setup  ## Generate the gRPC code from the .proto files
	.venv/bin/uv run --quiet --isolated --no-project --python 3.11 --with grpcio-tools==1.62.3 \
	    python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. --grpc_python_out=. $(PROTOS)

.PHONY: web-vendor
web-vendor:  ## Download and check the libraries of the dashboard, and write them to tiflow/web/static/vendor (npm)
	$(PYTHON) scripts/web-vendor.py

.PHONY: lock
lock: dev-setup  ## Pin all dependencies, with hashes
	.venv/bin/uv pip compile $(LOCK_ARGS) pyproject.toml -o requirements.lock
	.venv/bin/uv pip compile $(LOCK_ARGS) --extra dev --extra otel pyproject.toml -o requirements-dev.lock
	.venv/bin/uv pip compile $(LOCK_ARGS) -c requirements.lock pyproject.toml tests/system/integrations/requirements.in \
	    -o tests/system/integrations/requirements.lock
	grep -o 'hatchling==[0-9.]*' pyproject.toml | head -n 1 | \
	    .venv/bin/uv pip compile $(LOCK_ARGS) - -o deployments/engine/docker/requirements-build.lock
LOCK_ARGS := --quiet --generate-hashes --no-header --no-annotate --no-emit-index-url --python-version 3.11 --python-platform linux

.PHONY: clean
clean:  ## Remove all generated files, including .venv
	rm -rf .venv bin dist site .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find tiflow tests bench -name __pycache__ -prune -exec rm -rf {} +

.PHONY: help
help:  ## Show this help
	@awk -F ':.*## ' '/^##@/ {print "\n" substr($$0, 5)} /^[a-z_-]+:.*## / {printf "  make %-18s %s\n", $$1, $$2}' Makefile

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
	{ $(PIP) -r .venv/uv.lock && .venv/bin/uv pip install --quiet --compile-bytecode --require-hashes --python $(PY) \
	    -r requirements-dev.lock; } || $(PIP) -r requirements-dev.lock
	touch $@ .venv/.engine

# Jupyter, Dask and Prefect are large, so they are not in .venv.
$(INTEGRATIONS)/.installed: tests/system/integrations/requirements.lock | dev-setup
	rm -rf $(@D)
	.venv/bin/uv venv --quiet --python $(PY) $(@D)
	.venv/bin/uv pip install --quiet --compile-bytecode --require-hashes --python $(@D) -r $<
	pwd >"$$($(@D)/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/tiflow-checkout.pth"
	touch $@

bin/tiflow: scripts/install.sh .venv/.engine
	scripts/install.sh
