# The commands for developing zmesh. `make` lists them, and each installs what it needs.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

# Python compiles each file once, when it is first imported.
unexport PYTHONDONTWRITEBYTECODE

include dev/requirements.mk
include dev/examples.mk

.PHONY: help
help:
	@echo 'make demo      install into $(VENV) and watch three nodes discover each other and exchange messages'
	@echo 'make test      a test of every feature; changes nothing outside this checkout'
	@echo 'make check     the linter, the formatter, the type checker and the import rules'
	@echo 'make test-all  check, site, test, test-standard and test-extended; TESTS limits the tests to a folder'
	@echo 'make test-core the tests of the core, with the imports of functions and the gateway refused'
	@echo 'make examples  build the examples in C, Node.js, Rust and Zig, in build/examples'
	@echo 'make test-bindings  format check, lint and tests of the Rust crate and the Zig module'
	@echo 'make test-newer     make test and the tests of Ctrl-C, on Python 3.15'
	@echo 'make test-macos     make test, under an emulation of macOS'
	@echo 'make test-windows   install Wine, and test the Windows build of Python beside a Linux node; needs root'
	@echo 'make mistakes  switch off safety rules and plant mistakes, one at a time, and see the tests catch each'
	@echo 'make mutants   mutation testing of FILES with their tests (TESTS, SINCE, SAMPLE, SEED)'
	@echo 'make coverage  line and branch coverage of the quick tests, or of TESTS; report in build/coverage'
	@echo 'make docs      generate the reference pages for commands and settings'
	@echo 'make blocking  generate the methods of the blocking classes from the async ones'
	@echo 'make site      build the manual as a site with search, in build/site'
	@echo 'make bench     measure; writes perf/results/*.json'
	@echo 'make compare   install other libraries, compare with them, and write perf/results/comparison.md'
	@echo 'make soak      simulate SEEDS (1000) seeds of each protocol on all cores; report in build/soak'
	@echo 'make crashes   kill, suspend and partition real nodes and patterns for 50 minutes, and check their guarantees'
	@echo 'make replay    prove that seeds decide everything (SUBJECTS, FIRST, SEEDS, REPLAYS)'
	@echo 'make clean     remove $(VENV), caches and builds'

.PHONY: demo
demo: $(VENV)/.installed
	@$(BIN)/python examples/demo.py

.PHONY: check
check: $(VENV)/.installed-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache --no-logo
	$(BIN)/python docs/reference.py --check
	$(BIN)/python dev/generate_blocking.py --check

# tests/runner/selection.py describes the three tiers.
TIER_OPTIONS = $(TESTS) $(if $(RECORD),--record)
PARTS = computes real system
PART_OPTIONS = $(addprefix --part=,$(PARTS))
PART_REQUIREMENTS = $(VENV)/.installed-dev $(if $(filter system,$(PARTS)),test-requirements)

.PHONY: test
test: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.runner.run quick $(TIER_OPTIONS)

.PHONY: test-core
test-core: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.runner.run core $(TESTS)

.PHONY: test-bindings
test-bindings: $(VENV)/.installed-dev system-packages $(BINDINGS)
	$(BIN)/python -m pytest -q tests/bindings

# Each Python compiles `try` blocks and runs signal handlers in its own way.
INTERRUPTION_TESTS := tests/base/process/test_locks.py $(addsuffix /test_interruptions.py,tests/base/process tests/client tests/patterns)

.PHONY: test-newer
test-newer: newer-python
	@$(NEWER)/bin/python -m tests.runner.run quick $(TESTS)
ifeq ($(TESTS),)
	@$(NEWER)/bin/python -m tests.runner.run standard --part=real $(INTERRUPTION_TESTS)
endif

.PHONY: test-macos
test-macos: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.systems.imitation -m tests.runner.run quick $(TESTS)

.PHONY: test-windows
test-windows: build/wine/.installed
	$(BIN)/python -m pytest -v tests/systems/under_wine.py

.PHONY: test-standard
test-standard: $(PART_REQUIREMENTS)
	@$(BIN)/python -m tests.runner.run standard $(TIER_OPTIONS) $(PART_OPTIONS)

.PHONY: test-extended
test-extended: test-requirements zeromq-programs $(VENV)/.installed-model
	@$(BIN)/python -m tests.runner.run extended $(TIER_OPTIONS) $(PART_OPTIONS)
ifeq ($(TESTS),)
	@$(MAKE) --no-print-directory test-macos
	@if $(CAN_INSTALL_WINE); then $(MAKE) --no-print-directory test-windows; else echo 'skipped: $(WINE_NEEDS)' >&2; fi
endif

.PHONY: test-all
test-all: check site test test-standard test-extended

.PHONY: mistakes
mistakes: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -q -n auto -m 'ablation and not system' $$(grep -rl mark.ablation tests --include='test_*.py')
	$(BIN)/python -m tests.mistakes.plant

.PHONY: mutants
mutants: $(VENV)/.installed-mutants
	@$(BIN)/python -m tests.runner.mutants $(FILES) $(if $(TESTS),--tests $(TESTS)) $(if $(SINCE),--since $(SINCE)) \
	  $(if $(SAMPLE),--sample $(SAMPLE)) $(if $(SEED),--seed $(SEED))

# Child processes are not measured, because tests check what those import and how fast they start.
.PHONY: coverage
coverage: export COVERAGE_FILE := build/coverage.sqlite
coverage: $(VENV)/.installed-coverage
	$(BIN)/coverage run --branch --source=zmesh,patterns,tools -m pytest -q $(TESTS)
	$(BIN)/coverage report --skip-covered
	$(BIN)/coverage html --directory=build/coverage

.PHONY: bench
bench: $(VENV)/.installed-dev
	mkdir -p perf/results
	$(BIN)/python perf/throughput.py --runs 3 --scale 5 --json perf/results/throughput.json
	$(BIN)/python perf/throughput.py --fan-out 8 --runs 3 --scale 5 --json perf/results/fan-out-8.json
	$(BIN)/python perf/latency.py --runs 3 --scale 5 --json perf/results/latency.json
	$(BIN)/python perf/survey.py --rival none --json perf/results/survey.json
	$(BIN)/python perf/streams.py --json perf/results/streams.json
	$(BIN)/python perf/gateway.py --json perf/results/gateway.json
	$(BIN)/python perf/gateway.py --case /functions --json perf/results/many-functions.json
	$(BIN)/python perf/patterns.py --json perf/results/patterns.json
	$(BIN)/python perf/simulator.py --json perf/results/simulator.json
	$(BIN)/python perf/broadcast.py --runs 1 --json perf/results/broadcast.json
	$(BIN)/python perf/durable.py --json perf/results/durable.json
	$(BIN)/python perf/routing.py --json perf/results/routing.json
	$(BIN)/python perf/cliffs.py --json perf/results/cliffs.json
	$(BIN)/python perf/functions.py --rival none --json perf/results/functions.json
	$(BIN)/python perf/jobs.py --rival none --json perf/results/jobs.json
	$(BIN)/python perf/memory.py --json perf/results/memory.json
	$(BIN)/python perf/clients.py --rival none --json perf/results/clients.json
	$(BIN)/python perf/topics.py --rival none --json perf/results/topics.json
	$(BIN)/python perf/start.py --json perf/results/start.json
	$(BIN)/python perf/idle.py --json perf/results/idle.json
	$(BIN)/python perf/newest.py --transport unix --transport tls --json perf/results/newest.json
	$(BIN)/python perf/coordinator.py --runs 1 --json perf/results/coordinator.json

# `make check` fails when these classes are stale.
.PHONY: blocking
blocking: $(VENV)/.installed-dev
	$(BIN)/python dev/generate_blocking.py

# `make check` fails when these pages are stale.
.PHONY: docs
docs: $(VENV)/.installed-dev
	$(BIN)/python docs/reference.py

.PHONY: site
site: $(VENV)/.installed-docs
	$(BIN)/python docs/build_site.py
	@echo 'To read it: $(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site'

# Zenoh, NATS, Redis, nng, gRPC and bare pyzmq on the same work, and typed functions beside FastAPI, NATS and gRPC.
# It installs them: 20 minutes on a quiet machine.
.PHONY: compare
compare: $(VENV)/.installed-dev
	mkdir -p perf/results
	$(BIN)/python perf/compare.py --json perf/results/comparison.json --write perf/results/comparison.md --draw perf/results/comparison
	$(BIN)/python perf/compare.py --suite cpu --json perf/results/cpu.json
	$(BIN)/python perf/functions.py --json perf/results/functions.json
	$(BIN)/python perf/jobs.py --json perf/results/jobs.json

SEEDS ?= 1000
FIRST ?= 0
SUBJECTS ?=
.PHONY: soak
soak: $(VENV)/.installed-dev
	$(BIN)/python -m zmesh.testing soak $(SUBJECTS) --first $(FIRST) --seeds $(SEEDS) --report build/soak

.PHONY: crashes
crashes: $(VENV)/.installed-dev
	$(BIN)/python -m tests.crashes state
	$(BIN)/python -m tests.crashes durable
	$(BIN)/python -m tests.crashes durable --ephemeral --seconds 300
	$(BIN)/python -m tests.crashes queue --messages 100000
	$(BIN)/python -m tests.crashes restarts --seeds 3
	$(BIN)/python -m tests.crashes restarts --seed 4 --seeds 3 --kills
	$(BIN)/python -m tests.crashes restarts --seed 7 --seeds 2 --named
	$(BIN)/python -m tests.crashes restarts --seed 10 --together
	$(BIN)/python -m tests.patterns.checkers --seeds 100
	$(BIN)/python -m tests.patterns.checkers --seeds 100 --defaults

# Before a release: 100 seeds of each protocol, each replayed 100 times in processes of their own; in pieces, for example
# `make replay SUBJECTS=membership FIRST=20 SEEDS=20 REPLAYS=100`.
REPLAYS ?= 100
replay: SEEDS = 100
.PHONY: replay
replay: $(VENV)/.installed-dev
	$(BIN)/python -m zmesh.testing replay $(SUBJECTS) --first $(FIRST) --seeds $(SEEDS) --replays $(REPLAYS)

.PHONY: clean
clean:
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
