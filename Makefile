# `make demo` and `make test` install everything that they need.
#
# Requirements: make, and Python 3.14. The virtual environment .venv has the versions in
# constraints.txt. Each target installs only the extra of pyproject.toml that it needs.
# This file must also work with the tools of macOS: GNU make 3.81, and sed and awk from BSD.

PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= python$(PYTHON_VERSION)
VENV := .venv
BIN := $(VENV)/bin
SOURCES := client node tests tools deploy examples
TYPED := client node deploy examples tests/typing

.DEFAULT_GOAL := help
.PHONY: help setup demo shop check format test test-slow test-release chaos sim bench generate docs surface release lock clean

# `make help` prints each line that begins with "##@" as a heading, and each target with "##".
##@ Getting started

help:  ## Show this list
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  make %-14s%s\n", $$1, $$2 }' Makefile
	@printf "\ntests/README.md lists further tests, and tools/README.md further benchmarks and tools.\n"

# The rocksdict of constraints.txt has no wheel for a newer Python, and no source package.
HAS_WHEELS := sys.version_info[:2] == (3, 14) and "t" not in sys.abiflags

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(not ($(HAS_WHEELS)))' || { \
		echo "The nodes need Python 3.14, because rocksdict has no wheel for Python 3.15 or for free threading."; \
		echo "Install it, and name it if necessary: make $(MAKECMDGOALS) PYTHON=/path/to/python3.14"; \
		exit 1; } >&2
	$(PYTHON) -m venv $(VENV)

# Most modules of the packages are never imported, so Python compiles the others at their first use.
unexport PYTHONDONTWRITEBYTECODE
$(VENV)/.installed-%: pyproject.toml constraints.txt | $(BIN)/python
	$(BIN)/python -m pip install --quiet --no-compile --prefer-binary --constraint constraints.txt --editable '.[$*]'
	@touch $@

# The stamp file of an extra. If the complete environment is installed, its stamp file is enough.
with = $(or $(wildcard $(VENV)/.installed-dev),$(VENV)/.installed-$(1))

setup: $(VENV)/.installed-dev  ## Create the complete environment, for all targets

demo: $(call with,node)  ## Import 150,000 records into three nodes, kill the leader, and check that nothing is lost
	$(BIN)/python examples/demo.py

PORT := 8000
shop: $(call with,examples)  ## Start the example, a bookshop, with a worker and the console [PORT=8000]
	$(BIN)/python -m examples.shop --port $(PORT) --console

##@ Checks and tests

# Biome formats and lints the TypeScript. Only continuous integration insists on npm.
BIOME_VERSION := 2.6.13
BIOME := $(VENV)/biome-$(BIOME_VERSION)/node_modules/.bin/biome
WITH_BIOME := $(if $(or $(REQUIRE_NPM),$(shell command -v npm)),$(BIOME))
biome = $(if $(WITH_BIOME),$(BIOME) check --error-on-warnings $(1),\
	@echo "npm is not installed, so the format and the lint rules of the TypeScript are left out.")

$(BIOME): | $(BIN)/python
	npm install --prefix $(VENV)/biome-$(BIOME_VERSION) --no-audit --no-fund --ignore-scripts @biomejs/biome@$(BIOME_VERSION)

check: setup $(WITH_BIOME)  ## Check format, lint rules, types, architecture, generated code, compatibility and documentation
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/ruff check $(SOURCES)
	$(call biome)
	$(BIN)/mypy $(TYPED)
	$(BIN)/basedpyright
	$(BIN)/python -m pytest --quiet tests/test_readme.py::test_the_first_programs_pass_a_type_checker
	$(BIN)/python -m pytest --quiet tests/test_layers.py tests/test_tidy.py tests/test_tests_tidy.py
	$(BIN)/python tools/generate/proto.py --check
	$(BIN)/python tools/generate/sync.py --check
	$(BIN)/python tools/generate/settings.py --check
	$(BIN)/python tools/generate/chart.py --check
	$(BIN)/python tools/generate/cli_reference.py --check
	$(BIN)/python tools/generate/metrics_reference.py --check
	$(BIN)/python tools/generate/limits_table.py --check
	$(BIN)/python tools/generate/api_reference.py --check
	$(BIN)/python -m tools.releases.surface --check
	$(BIN)/python -m pytest --quiet tests/releases/test_surface.py::test_the_list_has_each_line_of_the_previous_release
	$(BIN)/python -m pytest --quiet tests/test_site.py
	$(BIN)/python tools/generate/manual.py >/dev/null

format: setup $(WITH_BIOME)  ## Format the sources
	$(BIN)/ruff format $(SOURCES)
	$(BIN)/ruff check --fix $(SOURCES)
	$(call biome,--write)

# One worker runs all tests of a file, because they may share a cluster. The tests often wait, so
# three workers are needed to use two cores. The fast tests wait even more, so they get four.
WORKERS := 3
PYTEST_OPTIONS = --numprocesses $(WORKERS) --dist loadfile --no-loadscope-reorder --deselect $(SERIAL_TEST) $(REPORT)
# .ci/run passes the options for its JUnit reports.
REPORT :=

# This test needs more than one core (tools/README.md), so it runs alone, after the others.
SERIAL_TEST := tests/chaos/test_chaos_run.py::test_faults_leave_every_promise_standing

test: WORKERS := 4
test: $(call with,test)  ## Run the tests that are not marked as slow, with WORKERS=4 processes
	$(BIN)/python -m pytest $(PYTEST_OPTIONS) --durations=10 --durations-min=2 -m 'not slow'

# These tests take long, and check parts that few changes affect.
RELEASE_TESTS := tests/_programs/console/test_drafts_in_firefox.py \
	tests/integrations/test_celery_faults.py tests/_programs/cli/test_work.py \
	tests/typescript/test_benchmark.py tests/typescript/test_package.py \
	tests/e2e/web/test_django_project.py tests/e2e/web/test_job_routes.py \
	tests/e2e/failures/test_history_gives_way.py \
	tests/libraries/large tests/sim/test_mutants.py tests/bench/test_benchmarks.py \
	tests/kubernetes/test_operations.py tests/e2e/local/test_install.py \
	tests/e2e/web/test_web_servers.py tests/e2e/web/test_live_updates.py \
	tests/e2e/failures/test_large_values.py tests/e2e/connections/test_java.py

test-slow: $(call with,test-all)  ## Run the tests that are marked as slow, except those of test-release [ONLY=tests/node]
	$(BIN)/python -m pytest $(PYTEST_OPTIONS) --durations=20 -m slow $(RELEASE_TESTS:%=--ignore %) $(ONLY)
	$(if $(ONLY),,@$(MAKE) --no-print-directory test-serial)

# The seeds are fixed, so that a commit always has the same result. `make sim` alone tries new ones.
test-release: PROGRAMS = $(or $(KUBERNETES_PROGRAMS),$(VENV)/kubernetes/bin)
test-release: $(call with,test-all)  ## Run the long checks that continuous integration leaves to a release
	@$(MAKE) --silent $(PROGRAMS)
	KUBERNETES_PROGRAMS=$(abspath $(PROGRAMS)) $(BIN)/python -m pytest $(PYTEST_OPTIONS) $(RELEASE_TESTS)
	.ci/run slow-node slow-deploy slow-failures slow-operations chaos newcomer
	$(MAKE) test-lowest
	$(MAKE) test-wheels
	$(MAKE) test-windows
	$(MAKE) test-arm
	$(MAKE) sim SEEDS=1000:1200 BUDGET=5400

##@ Faults and speed

# All variables: make chaos MINUTES=10 NODES=5 SEED=7 FAULTS=kill-leader,partition DIRECTORY=...
chaos: MINUTES = 2
chaos: NODES = 6
chaos: DIRECTORY = .kvorum/chaos
chaos: $(call with,test)  ## Inject faults into real nodes for MINUTES, and check the results of their clients
	$(BIN)/python -m tools.chaos --minutes $(MINUTES) --nodes $(NODES) --directory $(DIRECTORY) \
		$(if $(FAULTS),--faults $(FAULTS)) $(if $(SEED),--seed $(SEED))

sim: $(call with,test)  ## Simulate clusters with faults: SEEDS=A:B (default: random), EVENTS=5000, BUDGET=120 seconds
	$(BIN)/python -m tools.sim $(if $(SEEDS),--seeds $(SEEDS)) --events $(or $(EVENTS),5000) --budget-seconds $(or $(BUDGET),120)

# `make --silent bench JSON=1` prints one JSON object for each benchmark.
BENCH_OPTIONS := $(if $(JSON),--json)
BENCH := $(BIN)/python -m tools.bench

bench: $(call with,test)  ## Measure calls, overload and TLS with three local nodes
	$(BENCH) throughput $(BENCH_OPTIONS)
	$(BENCH) backlog $(BENCH_OPTIONS)
	$(BENCH) security $(BENCH_OPTIONS)

# Programs of etcd, which are newer than those of Debian and conda-forge.
$(BIN)/etcd-%: tools/support/go.py | $(call with,test-all)
	$(BIN)/python -m tools.support.go go.etcd.io/etcd/$*/v3 $@

include tests/checks.mk tools/bench/bench.mk

##@ Maintenance

generate: $(call with,docs)  ## Generate the code of the protocol, the blocking API, the settings and the reference pages
	$(BIN)/python tools/generate/proto.py
	$(BIN)/python tools/generate/sync.py
	$(BIN)/python tools/generate/settings.py
	$(BIN)/python tools/generate/chart.py
	$(BIN)/python tools/generate/cli_reference.py
	$(BIN)/python tools/generate/metrics_reference.py
	$(BIN)/python tools/generate/limits_table.py
	$(BIN)/python tools/generate/api_reference.py

docs: generate  ## Also build the manual in .site
	$(BIN)/python tools/generate/manual.py

# Lists new public parts in releases/surface.txt. It is no step of `generate`, because it makes promises.
surface: $(call with,test)
	$(BIN)/python -m tools.releases.surface

# kvorum reads its version from the installed package, so the second line installs it again.
release: $(call with,test)  ## Set the VERSION=1.2.0, build the packages, and record the release in releases/
	$(BIN)/python -m tools.releases.release '$(VERSION)'
	@$(MAKE) --silent $<

# The newest cryptography has no wheel for Macs with Intel processors, so pip chooses one there.
NOT_INTEL_MAC := sys_platform != "darwin" or platform_machine != "x86_64"

# Updates constraints.txt to the newest allowed versions.
lock:
	$(PYTHON) -m venv --clear .venv-lock
	grep '^#' constraints.txt > .venv-lock/kept
	.venv-lock/bin/python -m pip install --quiet --no-compile '.[dev]'
	.venv-lock/bin/python -m pip freeze --exclude kvorum > .venv-lock/frozen
	sed 's/^cryptography==.*/&; $(NOT_INTEL_MAC)/' .venv-lock/frozen >> .venv-lock/kept
	mv .venv-lock/kept constraints.txt
	rm -rf .venv-lock

clean:  ## Remove environments and caches
	rm -rf .venv .venv-* .reports .site .site-*.md dist .mypy_cache .ruff_cache .pytest_cache .coverage*
	find client node proto tests tools examples -name __pycache__ -prune -exec rm -rf {} +
