# Further benchmarks, which tools/README.md describes. The Makefile includes this file.

.PHONY: bench-peers bench-datacenter bench-fleet bench-overload bench-expiry

GO_PROGRAMS := $(BIN)/etcd-server $(BIN)/bench-load
GO_OPTIONS := --etcd $(BIN)/etcd-server --go $(BIN)/bench-load
HAS_GO := $(shell command -v go)

bench-peers: $(call with,peers) $(if $(HAS_GO),$(GO_PROGRAMS))
	$(BENCH) pages $(BENCH_OPTIONS)
	$(BENCH) jobs $(BENCH_OPTIONS)
	$(BENCH) blocking $(addprefix --etcd ,$(if $(HAS_GO),$(BIN)/etcd-server,$(shell command -v etcd))) $(BENCH_OPTIONS)
	$(BENCH) concurrent $(if $(HAS_GO),$(GO_OPTIONS)) $(BENCH_OPTIONS)

bench-datacenter: $(BIN)/etcd-server
	$(BENCH) datacenter --etcd $< $(ROUNDS:%=--rounds %) $(ONLY:%=--only %) $(BENCH_OPTIONS)

$(BIN)/bench-load: tools/bench/load.go | $(VENV)/.installed-dev
	$(BIN)/python -m tools.bench.build $@

bench-fleet: $(GO_PROGRAMS)
	$(BENCH) fleet $(GO_OPTIONS) $(ROUNDS:%=--rounds %) $(OPTIONS) $(BENCH_OPTIONS)

bench-overload: $(GO_PROGRAMS)
	$(BENCH) overload $(GO_OPTIONS) $(OPTIONS) $(BENCH_OPTIONS)

bench-expiry: $(call with,test)
	$(BENCH) mass-expiry $(BENCH_OPTIONS)
	$(BENCH) steady-expiry $(MINUTES:%=--minutes %) $(BENCH_OPTIONS)
