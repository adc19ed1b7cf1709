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
.PHONY: help setup demo diagrams demo-picture console-picture performance-chart shop test test-slow test-serial test-release test-all test-container test-kubelet test-outside coverage test-newest test-lowest test-python-3-15 test-wheels test-windows test-arm chaos check format proto sync sim sim-mutants model bench bench-peers bench-datacenter bench-fleet bench-overload bench-expiry drill docs surface release lock clean

# `make help` prints each line that begins with "##@" as a heading, and each target with "##".
##@ Getting started

help:  ## Show this list
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  make %-19s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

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
RELEASE_TESTS := tests/sim/test_mutants.py tests/bench/test_benchmarks.py \
	tests/kubernetes/test_operations.py tests/e2e/local/test_install.py \
	tests/e2e/web/test_web_servers.py tests/e2e/failures/test_large_values.py tests/e2e/connections/test_java.py

test-slow: $(call with,test-all)  ## Run the tests that are marked as slow, except those of test-release [ONLY=tests/node]
	$(BIN)/python -m pytest $(PYTEST_OPTIONS) --durations=20 -m slow $(RELEASE_TESTS:%=--ignore %) $(ONLY)
	$(if $(ONLY),,@$(MAKE) --no-print-directory test-serial)

test-serial: $(call with,test-all)  ## Run only the last test of test-slow, which needs the machine for itself
	$(BIN)/python -m pytest $(REPORT) $(SERIAL_TEST)

# The seeds are fixed, so that a commit always has the same result. `make sim` alone tries new ones.
test-release: PROGRAMS = $(or $(KUBERNETES_PROGRAMS),$(VENV)/kubernetes/bin)
test-release: $(call with,test-all)  ## Run the long checks that continuous integration leaves to a release
	@$(MAKE) --silent $(PROGRAMS)
	KUBERNETES_PROGRAMS=$(abspath $(PROGRAMS)) $(BIN)/python -m pytest $(PYTEST_OPTIONS) $(RELEASE_TESTS)
	$(MAKE) test-lowest
	$(MAKE) test-wheels
	$(MAKE) test-windows
	$(MAKE) test-arm
	$(MAKE) sim SEEDS=1000:1200 BUDGET=5400

test-all: $(call with,test-all)  ## Run all tests
	$(BIN)/python -m pytest $(PYTEST_OPTIONS)
	$(BIN)/python -m pytest $(SERIAL_TEST)

coverage: setup  ## Measure the branch coverage of the client library, and fail below 95 %
	# pytest would import the plugin of kvorum before the measurement begins, so it is disabled.
	$(BIN)/python -m pytest $(PYTEST_OPTIONS) --quiet -p no:kvorum --cov --cov-report=term --cov-report=json:.coverage.json \
		tests/conformance tests/client tests/_tools/admin tests/patterns tests/integrations
	@$(BIN)/python -c 'import json; covered = json.load(open(".coverage.json"))["totals"]["percent_branches_covered"]; \
		print(f"branches alone: {covered:.1f} %"); raise SystemExit(covered < 95)'

##@ Tests with other programs and versions

test-container: $(call with,test)  ## Build the image and run it with podman (root on Debian)
	$(BIN)/python -m pytest $(REPORT) tests/container/test_image.py

$(VENV)/kubernetes/bin: tests/kubernetes/programs.txt | $(BIN)/python
	micromamba create --quiet --yes --prefix $(abspath $(@D)) --channel conda-forge --file $<

test-kubelet: PROGRAMS = $(or $(KUBERNETES_PROGRAMS),$(VENV)/kubernetes/bin)
test-kubelet: $(call with,test)  ## Also run the Helm chart under a real kubelet; with QUICK=1 only an installation and an upgrade
	@tests/container/machine.sh check
	@$(MAKE) --silent $(PROGRAMS)
	KUBERNETES_PROGRAMS=$(abspath $(PROGRAMS)) $(BIN)/python -m pytest $(REPORT) tests/container --exitfirst --verbose --durations=12 \
		$(if $(QUICK),-m 'not slow')

# Programs of etcd, which are newer than those of Debian and conda-forge.
$(BIN)/etcd-%: tools/support/go.py | $(call with,test-all)
	$(BIN)/python -m tools.support.go go.etcd.io/etcd/$*/v3 $@

test-outside: $(call with,test-all) $(BIN)/etcd-server $(BIN)/etcd-etcdctl  ## Run programs for etcd with the gateway; needs Go, PostgreSQL and Kubernetes
	ETCD_PROGRAM=$(abspath $(BIN)/etcd-server) ETCDCTL=$(abspath $(BIN)/etcd-etcdctl) $(BIN)/python -m pytest tests/outside \
		tests/_tools/etcd/test_differential.py tests/_tools/etcd/server/test_etcdctl.py tests/kubernetes/test_on_kvorum.py

test-newest:  ## Run all tests with the newest versions of all packages, in a separate environment
	$(PYTHON) -m venv --clear .venv-newest
	.venv-newest/bin/python -m pip install --quiet --editable '.[test-all]'
	.venv-newest/bin/python -m pip list --format freeze | grep -E '^(grpcio|protobuf|rocksdict)='
	.venv-newest/bin/python -m pytest $(PYTEST_OPTIONS)
	.venv-newest/bin/python -m pytest $(SERIAL_TEST)

LOWEST := $(VENV)/lowest
# These tests depend most on other packages.
# An old msgpack accepts one of the damaged values, a timestamp with too many nanoseconds.
# The oldest typer words one error differently. limits 3 has no sliding window counter, and the
# oldest python-dotenv is refused for .env files.
LOWEST_TESTS := tests/integrations tests/_tools/console/test_app.py tests/_tools/etcd/server/test_json_api.py \
	$(patsubst %,tests/_tools/cli/%.py,test_app test_certs test_lock data/test_data nodes/test_node_command) \
	tests/_tools/importer/test_importing.py tests/client/test_codecs.py tests/client/test_package.py \
	tests/node/process tests/node/observability/test_admin_port.py tests/patterns/queue/test_queue_schedules.py \
	--deselect tests/client/test_codecs.py::test_a_value_of_another_type_is_a_decode_error_with_its_key \
	--deselect 'tests/_tools/importer/test_importing.py::test_gzip_is_unpacked[A=1' \
	--deselect 'tests/_tools/importer/test_importing.py::test_an_unsupported_format_is_explained[title' \
	-k 'not (sliding_window- or sliding-window or an_env_file)' \
	--deselect 'tests/_tools/cli/nodes/test_node_command.py::test_an_invalid_setting_is_explained[unknown-option]'

# If two bounds contradict each other, uv says so at once, while pip searches for many minutes.
# Warnings are ignored, because the old packages use deprecated parts of their newest dependencies.
test-lowest:  ## Run some tests with the lowest versions that pyproject.toml allows
	$(PYTHON) -m venv --clear $(LOWEST)
	sed -n 's/^ *"\([A-Za-z0-9_.-]*\)>=\([0-9.]*\).*/\1==\2/p' pyproject.toml > $(LOWEST)/constraints.txt
	$(LOWEST)/bin/python -m pip install --quiet uv
	$(LOWEST)/bin/python -m uv pip install --quiet --system-certs --python $(LOWEST) \
		--constraint $(LOWEST)/constraints.txt --editable '.[test,reload]'
	$(LOWEST)/bin/python -m pytest $(PYTEST_OPTIONS) -W ignore $(LOWEST_TESTS)

PYTHON_3_15 := $(VENV)/python-3.15/bin/python

$(PYTHON_3_15): | $(BIN)/python
	micromamba create --quiet --yes --prefix $(abspath $(VENV)/python-3.15) --channel conda-forge python=3.15 pip

# Only the client runs on Python 3.15. The tests and their nodes use the usual environment.
test-python-3-15: $(call with,test) $(PYTHON_3_15)  ## Run the programs of the manual with the client on Python 3.15
	$(PYTHON_3_15) -m pip install --quiet --prefer-binary --editable . django fastapi
	PYTHON_3_15=$(abspath $(PYTHON_3_15)) $(BIN)/python -m pytest $(REPORT) tests/e2e/local/test_python_3_15.py

##@ Tests of other platforms

# Unlike pip, uv can select the packages for another platform.
$(BIN)/uv: | $(BIN)/python
	$(BIN)/python -m pip install --quiet uv

WHEEL_PLATFORMS := aarch64-manylinux_2_28 x86_64-unknown-linux-musl aarch64-unknown-linux-musl \
	aarch64-apple-darwin x86_64-apple-darwin x86_64-pc-windows-msvc

test-wheels: $(BIN)/uv  ## Check that constraints.txt has wheels for ARM, Alpine, macOS and Windows
	@for platform in $(WHEEL_PLATFORMS); do \
		echo "$$platform"; \
		$(BIN)/uv pip compile --quiet --system-certs --python-platform $$platform --python-version $(PYTHON_VERSION) --only-binary :all: \
			--constraint constraints.txt --extra test --extra reload pyproject.toml >/dev/null || exit 1; \
	done

# Arguments: the platform, and the tests that run in its emulator.
define emulate
	UV=$(abspath $(BIN)/uv) tests/platforms/install.sh $(1) $(VENV)/$(1)
	OTHER_PYTHON=$(abspath $(VENV)/$(1)/python) $(BIN)/python -m pytest tests/platforms/test_exchange.py
	$(VENV)/$(1)/python -m pytest $(PYTEST_OPTIONS) --timeout 600 $(2)
endef

README_TESTS := $(patsubst %,tests/test_readme.py::test_the_%,first_program_runs_as_it_stands code_in_the_table_of_the_patterns_runs)

# All scenarios run with these combinations. Windows has no guests and no heirs.
WINDOWS_STORES := owner-default-blocking or owner-partitioned-async or cluster-named-async or follower-default-blocking

test-windows: $(call with,test) $(BIN)/uv  ## Run the quick start, the conformance suite and the tests of storage under Wine; needs Debian
	$(call emulate,windows,$(README_TESTS) tests/platforms tests/conformance tests/node/storage -k 'not test_scenario or $(WINDOWS_STORES)')

test-arm: $(call with,test) $(BIN)/uv  ## Run the program of the README, and some tests of the store on ARM under qemu; needs Debian
	$(call emulate,arm,$(README_TESTS) tests/conformance tests/node/storage/test_rocks_crash.py -k 'not test_scenario or default-blocking-records.')

##@ Fault injection and random tests

# All variables: make chaos MINUTES=10 NODES=5 SEED=7 FAULTS=kill-leader,partition DIRECTORY=...
chaos: MINUTES = 2
chaos: NODES = 6
chaos: DIRECTORY = .kvorum/chaos
chaos: $(call with,test)  ## Inject faults into real nodes for MINUTES, and check the results of their clients
	$(BIN)/python -m tools.chaos --minutes $(MINUTES) --nodes $(NODES) --directory $(DIRECTORY) \
		$(if $(FAULTS),--faults $(FAULTS)) $(if $(SEED),--seed $(SEED))

drill: $(call with,test)  ## Show what web workers see while one of three nodes fails and returns [OPTIONS=--help]
	$(BIN)/python -m tools.drill $(OPTIONS)

sim: $(call with,test)  ## Simulate clusters with faults: SEEDS=A:B (default: random), EVENTS=5000, BUDGET=120 seconds
	$(BIN)/python -m tools.sim $(if $(SEEDS),--seeds $(SEEDS)) --events $(or $(EVENTS),5000) --budget-seconds $(or $(BUDGET),120)

sim-mutants: $(call with,test)  ## Remove single safety checks, and verify that the simulator finds each bug
	$(BIN)/python -m tools.sim.mutants

model: $(call with,test)  ## Compare the state machine with a model in EXAMPLES=20000 random runs
	KVORUM_MODEL_EXAMPLES=$(or $(EXAMPLES),20000) $(BIN)/python -m pytest -q -m slow tests/node/machine/test_model.py

##@ Benchmarks

# `make --silent bench JSON=1` prints one JSON object for each benchmark.
BENCH_OPTIONS := $(if $(JSON),--json)
BENCH := $(BIN)/python -m tools.bench
GO_PROGRAMS := $(BIN)/etcd-server $(BIN)/bench-load
GO_OPTIONS := --etcd $(BIN)/etcd-server --go $(BIN)/bench-load
HAS_GO := $(shell command -v go)

bench: $(call with,test)  ## Measure calls, overload and TLS with three local nodes
	$(BENCH) throughput $(BENCH_OPTIONS)
	$(BENCH) backlog $(BENCH_OPTIONS)
	$(BENCH) security $(BENCH_OPTIONS)

bench-peers: $(call with,peers) $(if $(HAS_GO),$(GO_PROGRAMS))  ## Compare with diskcache, and with etcd, Redis and RQ if Go and redis-server are installed
	$(BENCH) pages $(BENCH_OPTIONS)
	$(BENCH) jobs $(BENCH_OPTIONS)
	$(BENCH) blocking $(addprefix --etcd ,$(if $(HAS_GO),$(BIN)/etcd-server,$(shell command -v etcd))) $(BENCH_OPTIONS)
	$(BENCH) concurrent $(if $(HAS_GO),$(GO_OPTIONS)) $(BENCH_OPTIONS)

bench-datacenter: $(BIN)/etcd-server  ## Compare with etcd on a slow network and slow disks; needs root, Go and cc [ROUNDS=3 ONLY='alone bulk']
	$(BENCH) datacenter --etcd $< $(ROUNDS:%=--rounds %) $(ONLY:%=--only %) $(BENCH_OPTIONS)

$(BIN)/bench-load: tools/bench/load.go | $(VENV)/.installed-dev
	$(BIN)/python -m tools.bench.build $@

bench-fleet: $(GO_PROGRAMS)  ## Compare with etcd for 128 web workers; needs root, cgroup v1 and Go [ROUNDS=3 OPTIONS=--help]
	$(BENCH) fleet $(GO_OPTIONS) $(ROUNDS:%=--rounds %) $(OPTIONS) $(BENCH_OPTIONS)

bench-overload: $(GO_PROGRAMS)  ## Offer up to ten times the capacity, also to etcd; needs root, cgroup v1 and Go [OPTIONS=--help]
	$(BENCH) overload $(GO_OPTIONS) $(OPTIONS) $(BENCH_OPTIONS)

bench-expiry: $(call with,test)  ## Measure a mass expiry, and then sessions that expire all the time [MINUTES=15]
	$(BENCH) mass-expiry $(BENCH_OPTIONS)
	$(BENCH) steady-expiry $(MINUTES:%=--minutes %) $(BENCH_OPTIONS)

##@ Generated files

proto: setup  ## Generate the Python code of the protocol
	$(BIN)/python tools/generate/proto.py

sync: setup  ## Generate the synchronous API of the store and the patterns
	$(BIN)/python tools/generate/sync.py

docs: $(call with,docs)  ## Generate the reference pages, and build the documentation in .site
	$(BIN)/python tools/generate/settings.py
	$(BIN)/python tools/generate/chart.py
	$(BIN)/python tools/generate/cli_reference.py
	$(BIN)/python tools/generate/metrics_reference.py
	$(BIN)/python tools/generate/api_reference.py
	$(BIN)/python tools/generate/manual.py

diagrams: $(call with,test-all)  ## Draw the diagrams of the architecture; needs npm and Chromium
	$(BIN)/python tools/generate/diagrams.py

demo-picture: $(call with,node)  ## Run the demo, and draw its output for the README; use an idle machine
	$(BIN)/python tools/generate/demo_picture.py

console-picture: $(call with,test-all)  ## Take the screenshot of the console for the README; needs Chromium
	$(BIN)/python tools/generate/console_picture.py

performance-chart: $(VENV)/.installed-chart  ## Draw the chart of the manual from RESULTS, the JSON of `make bench-peers`
	$(BIN)/python tools/generate/performance_chart.py $(RESULTS)

##@ Maintenance

# The newest cryptography has no wheel for Macs with Intel processors, so pip chooses one there.
NOT_INTEL_MAC := sys_platform != "darwin" or platform_machine != "x86_64"

surface: $(call with,test)  ## List new public names, options, metrics and fields in releases/surface.txt
	$(BIN)/python -m tools.releases.surface

# kvorum reads its version from the installed package, so the second line installs it again.
release: $(call with,test)  ## Set the VERSION=1.2.0, build the packages, and record the release in releases/
	$(BIN)/python -m tools.releases.release '$(VERSION)'
	@$(MAKE) --silent $<

lock: ## Update constraints.txt to the newest allowed versions
	$(PYTHON) -m venv --clear .venv-lock
	grep '^#' constraints.txt > .venv-lock/kept
	.venv-lock/bin/python -m pip install --quiet --no-compile '.[dev]'
	.venv-lock/bin/python -m pip freeze --exclude kvorum > .venv-lock/frozen
	sed 's/^cryptography==.*/&; $(NOT_INTEL_MAC)/' .venv-lock/frozen >> .venv-lock/kept
	mv .venv-lock/kept constraints.txt
	rm -rf .venv-lock

clean:  ## Remove environments and caches
	rm -rf .venv .venv-* .reports .site .site-changelog.md dist .mypy_cache .ruff_cache .pytest_cache .coverage*
	find client node proto tests tools examples -name __pycache__ -prune -exec rm -rf {} +
