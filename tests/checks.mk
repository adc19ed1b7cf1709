# Further tests, which tests/README.md describes. The Makefile includes this file.

.PHONY: test-serial test-all coverage test-container test-kubelet test-outside test-newest test-lowest \
	test-python-3-15 test-wheels test-windows test-arm

test-serial: $(call with,test-all)
	$(BIN)/python -m pytest $(REPORT) $(SERIAL_TEST)

test-all: $(call with,test-all)
	$(BIN)/python -m pytest $(PYTEST_OPTIONS)
	$(BIN)/python -m pytest $(SERIAL_TEST)

# pytest would import the plugin of kvorum before the measurement begins, so it is disabled.
coverage: setup
	$(BIN)/python -m pytest $(PYTEST_OPTIONS) --quiet -p no:kvorum --cov --cov-report=term \
		tests/conformance tests/client tests/_programs/admin tests/patterns tests/integrations

test-container: $(call with,test)
	$(BIN)/python -m pytest $(REPORT) tests/container/test_image.py

# This Helm is newer than that of conda-forge, but takes too long to build for each commit.
HELM := helm.sh/helm/v4/cmd/helm@v4.3.3

$(VENV)/kubernetes/bin: tests/kubernetes/programs.txt | $(BIN)/python
	micromamba create --quiet --yes --prefix $(abspath $(@D)) --channel conda-forge --file $<
	rm $@/helm
	GOBIN=$(abspath $@) go install $(HELM)

test-kubelet: PROGRAMS = $(or $(KUBERNETES_PROGRAMS),$(VENV)/kubernetes/bin)
test-kubelet: $(call with,test)
	@tests/container/machine.sh check
	@$(MAKE) --silent $(PROGRAMS)
	KUBERNETES_PROGRAMS=$(abspath $(PROGRAMS)) $(BIN)/python -m pytest $(REPORT) tests/container --exitfirst --verbose --durations=12 \
		$(if $(QUICK),-m 'not slow')

test-outside: $(call with,test-all) $(BIN)/etcd-server $(BIN)/etcd-etcdctl
	ETCD_PROGRAM=$(abspath $(BIN)/etcd-server) ETCDCTL=$(abspath $(BIN)/etcd-etcdctl) $(BIN)/python -m pytest tests/outside \
		tests/_programs/etcd/test_differential.py tests/_programs/etcd/server/test_etcdctl.py tests/kubernetes/test_on_kvorum.py

test-newest:
	$(PYTHON) -m venv --clear .venv-newest
	.venv-newest/bin/python -m pip install --quiet --editable '.[test-all]'
	.venv-newest/bin/python -m pip list --format freeze | grep -E '^(grpcio|protobuf|rocksdict)='
	.venv-newest/bin/python -m pytest $(PYTEST_OPTIONS)
	.venv-newest/bin/python -m pytest $(SERIAL_TEST)

LOWEST := $(VENV)/lowest
# These tests depend most on other packages.
# An old msgpack accepts one of the damaged values, a timestamp with too many nanoseconds.
# The oldest typer words one error differently. limits 4 clears a sliding window with more calls.
LOWEST_TESTS := tests/integrations tests/_programs/console/test_app.py tests/_programs/etcd/server/test_json_api.py \
	$(patsubst %,tests/_programs/cli/%.py,test_app test_certs test_lock data/test_data nodes/test_node_command) \
	tests/_programs/importer/test_importing.py tests/client/test_codecs.py tests/client/test_package.py \
	tests/node/process tests/node/observability/test_admin_port.py tests/patterns/queue/test_queue_schedules.py \
	--deselect 'tests/integrations/test_round_trips.py::test_an_operation_makes_these_calls[sliding_window-clear]' \
	--deselect tests/client/test_codecs.py::test_a_value_of_another_type_is_a_decode_error_with_its_key \
	--deselect 'tests/_programs/cli/nodes/test_node_command.py::test_an_invalid_setting_is_explained[unknown-option]'

# If two bounds contradict each other, uv says so at once, while pip searches for many minutes.
# Warnings are ignored, because the old packages use deprecated parts of their newest dependencies.
test-lowest:
	$(PYTHON) -m venv --clear $(LOWEST)
	sed -n 's/^ *"\([A-Za-z0-9_.-]*\)>=\([0-9.]*\).*/\1==\2/p' pyproject.toml > $(LOWEST)/constraints.txt
	$(LOWEST)/bin/python -m pip install --quiet uv
	$(LOWEST)/bin/python -m uv pip install --quiet --system-certs --python $(LOWEST) \
		--constraint $(LOWEST)/constraints.txt --editable '.[test,reload,celery]' flask-login flower gevent
	$(LOWEST)/bin/python -m pytest $(PYTEST_OPTIONS) -W ignore $(LOWEST_TESTS)

PYTHON_3_15 := $(VENV)/python-3.15/bin/python

$(PYTHON_3_15): | $(BIN)/python
	micromamba create --quiet --yes --prefix $(abspath $(VENV)/python-3.15) --channel conda-forge python=3.15 pip

# Only the client runs on Python 3.15. The tests and their nodes use the usual environment.
test-python-3-15: $(call with,test) $(PYTHON_3_15)
	$(PYTHON_3_15) -m pip install --quiet --prefer-binary --editable . django fastapi
	PYTHON_3_15=$(abspath $(PYTHON_3_15)) $(BIN)/python -m pytest $(REPORT) tests/e2e/local/test_python_3_15.py

# Unlike pip, uv can select the packages for another platform.
$(BIN)/uv: | $(BIN)/python
	$(BIN)/python -m pip install --quiet uv

WHEEL_PLATFORMS := aarch64-manylinux_2_28 x86_64-unknown-linux-musl aarch64-unknown-linux-musl \
	aarch64-apple-darwin x86_64-apple-darwin x86_64-pc-windows-msvc

test-wheels: $(BIN)/uv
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

test-windows: $(call with,test) $(BIN)/uv
	$(call emulate,windows,$(README_TESTS) tests/platforms tests/conformance tests/node/storage -k 'not test_scenario or $(WINDOWS_STORES)')

test-arm: $(call with,test) $(BIN)/uv
	$(call emulate,arm,$(README_TESTS) tests/conformance tests/node/storage/test_rocks_crash.py -k 'not test_scenario or default-blocking-records.')
