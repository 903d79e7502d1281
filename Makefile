# The project's one command surface. `make` alone says what there is.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
DEBIAN_CRATES := /usr/share/cargo/registry

# Nothing is left outside the checkout, and Python compiles each file once, when it is first imported.
PIP := -m pip install -q --no-cache-dir --no-compile --disable-pip-version-check
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help
help:
	@echo 'make demo      install into $(VENV) and watch three nodes find each other and talk'
	@echo 'make test      lint, types and a test of every feature; changes nothing outside this checkout'
	@echo 'make test-all  the same, then test-standard (as in CI) and test-extended, below TESTS if it is set'
	@echo 'make test-core the tests of the core, with the imports of functions and the gateway refused'
	@echo 'make check     lint, types and import contracts'
	@echo 'make examples  build the examples in C, Node.js, Rust and Zig, in build/examples'
	@echo 'make test-bindings  format check, lint and tests of the Rust crate and the Zig module'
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
	@echo 'make crashes   kill, suspend and partition real nodes for 30 minutes, and check their guarantees'
	@echo 'make replay    prove that seeds decide everything (SUBJECTS, FIRST, SEEDS, REPLAYS)'
	@echo 'make clean     remove $(VENV), caches and builds'

# -- what is installed; again only when the project's metadata changes ------------------------------------------------

# Debian splits ensurepip into python3-venv. Where that is missing, the machine's own pip fills an environment made without.
$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	  echo "zmesh needs Python 3.11 or newer, and $(PYTHON) is $$($(PYTHON) -V 2>&1): try make PYTHON=python3.11" >&2; exit 1; }
	@if $(PYTHON) -c 'import ensurepip' 2>/dev/null; then \
	  $(PYTHON) -m venv $(VENV); \
	else \
	  $(PYTHON) -m venv --without-pip $(VENV) && $(PYTHON) -m pip --python $(BIN)/python install -q --no-cache-dir pip; \
	fi

$(VENV)/.installed: pyproject.toml setup.cfg | $(BIN)/python
	$(BIN)/python $(PIP) -e '.[uvloop]'
	@touch $@

# uv needs a fifth of pip's time, but does not read pip's settings: pip serves where those name an index, or uv fails.
$(VENV)/.installed-dev: pyproject.toml setup.cfg | $(BIN)/python
	@echo '== installing zmesh and the tools of its tests into $(VENV)'
	@mkdir -p build/uv
	@[[ $$($(BIN)/python -m pip config list) != *.index-url=* ]] && $(BIN)/python $(PIP) uv && \
	  TMPDIR="$$PWD/build/uv" $(BIN)/uv pip install -q --cache-dir build/uv --python $(BIN)/python -e '.[dev,uvloop]' || \
	  $(BIN)/python $(PIP) -e '.[dev,uvloop]'
	@touch $@ $(VENV)/.installed

# The tests make network namespaces with `ip`, open pages in Chromium, ask dnsmasq for names and curl for answers, and
# complete commands in zsh and fish. The other languages need ZeroMQ's headers, Debian's Rust with its crates, and npm.
.PHONY: system-packages
system-packages:
	@export PATH="$$PATH:/usr/sbin:/sbin"; \
	missing=(); \
	command -v ip >/dev/null || missing+=(iproute2); \
	command -v nft >/dev/null || missing+=(nftables); \
	command -v curl >/dev/null || missing+=(curl); \
	command -v chromium >/dev/null || missing+=(chromium); \
	command -v dnsmasq >/dev/null || missing+=(dnsmasq-base); \
	command -v zsh >/dev/null || missing+=(zsh); \
	command -v fish >/dev/null || missing+=(fish); \
	[ -x /usr/bin/cargo ] || missing+=(cargo); \
	[ -x /usr/bin/cargo-fmt ] || missing+=(rustfmt); \
	[ -x /usr/bin/cargo-clippy ] || missing+=(rust-clippy); \
	command -v pkg-config >/dev/null || missing+=(pkg-config); \
	command -v npm >/dev/null || missing+=(npm); \
	[ -e /usr/include/zmq.h ] || missing+=(libzmq3-dev); \
	compgen -G '$(DEBIAN_CRATES)/zmq-0*' >/dev/null || missing+=(librust-zmq-dev); \
	compgen -G '$(DEBIAN_CRATES)/serde_json-1*' >/dev/null || missing+=(librust-serde-json-dev); \
	compgen -G '$(DEBIAN_CRATES)/serde_derive-1*' >/dev/null || missing+=(librust-serde-derive-dev); \
	compgen -G '$(DEBIAN_CRATES)/base64-0*' >/dev/null || missing+=(librust-base64-dev); \
	if [ $${#missing[@]} -gt 0 ]; then \
	  if [ "$$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then \
	    echo "== installing on this machine, with apt-get: $${missing[*]}"; \
	    apt-get update -qq && \
	    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$${missing[@]}" >/dev/null; \
	  else \
	    echo "note: the tests that need these packages of Debian are skipped: $${missing[*]}" >&2; \
	  fi; \
	fi

# The tests ask real servers, which are unpacked below build/ and not installed.
.PHONY: servers
servers: $(VENV)/.installed-dev
	@echo '== unpacking etcd, Consul and Prometheus into build/rivals, unless this machine has them'
	@$(BIN)/python -m tests.support.downloads >/dev/null

# Many users have a newer Python than the tests, and one of conda-forge's, which lacks some names of Linux's.
NEWER := build/newer-python
$(NEWER)/.installed: pyproject.toml
	@echo '== installing Python 3.14 into $(NEWER), with micromamba'
	@if command -v micromamba >/dev/null && micromamba create -y -q -p $(NEWER) -c conda-forge python=3.14 pip >/dev/null && \
	  $(NEWER)/bin/python $(PIP) --root-user-action=ignore -e '.[uvloop]' pytest; then \
	  touch $@; \
	else \
	  echo "note: the test on a newer Python is skipped: micromamba has not installed one" >&2; \
	fi

# The lowest versions that pyproject.toml allows, for tests/project/test_lowest_versions.py.
LOWEST := build/lowest
$(LOWEST)/.installed: pyproject.toml tests/project/test_lowest_versions.py $(VENV)/.installed-dev
	@echo '== installing the lowest declared versions of the dependencies into $(LOWEST)'
	@$(BIN)/python -m venv --clear --without-pip $(LOWEST)
	@$(BIN)/python -m tests.project.test_lowest_versions > $(LOWEST)/requirements.txt
	@[ -x $(BIN)/uv ] && $(BIN)/uv pip install -q --cache-dir build/uv --python $(LOWEST) -r $(LOWEST)/requirements.txt || \
	  PIP_PYTHON=$(LOWEST) $(BIN)/python $(PIP) -r $(LOWEST)/requirements.txt
	@touch $@

# Wine runs the Windows builds of Python and of the dependencies: see tests/systems/wine.py.
CAN_INSTALL_WINE := [ "$$(id -u) $$(uname -m)" = '0 x86_64' ] && hash apt-get micromamba 2>/dev/null
WINE_NEEDS := the tests of Windows need root, Debian on x86-64, and micromamba
WINE_PACKAGES := wine wine64 binutils chromium iproute2
build/wine/.installed: pyproject.toml tests/systems/wine.py | $(VENV)/.installed-dev
	@$(CAN_INSTALL_WINE) || { echo '$(WINE_NEEDS)' >&2; exit 1; }
	@dpkg -s $(WINE_PACKAGES) &>/dev/null || { \
	  echo '== installing on this machine, with apt-get: $(WINE_PACKAGES)'; \
	  apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $(WINE_PACKAGES) >/dev/null; }
	@echo '== installing Python for Windows into $(@D)'
	@$(BIN)/python -m tests.systems.wine install
	@touch $@

# Agent frameworks bring pytest plugins and limit the versions of other packages, so they stay out of the environment.
# Their tests put this folder on the path of the programs that they start: see tests/support/frameworks.py.
FRAMEWORKS := build/frameworks
FRAMEWORK_PACKAGES := --target $(FRAMEWORKS) -r examples/research_team/requirements.txt anthropic==2.25.0
$(FRAMEWORKS)/.installed: examples/research_team/requirements.txt | $(BIN)/python
	@echo '== installing pydantic-ai, LangGraph, the OpenAI Agents SDK and anthropic into $(FRAMEWORKS)'
	@rm -rf $(FRAMEWORKS)
	@[ -x $(BIN)/uv ] && $(BIN)/uv pip install -q --cache-dir build/uv --python $(BIN)/python $(FRAMEWORK_PACKAGES) || \
	  $(BIN)/python $(PIP) $(FRAMEWORK_PACKAGES)
	@touch $@

.PHONY: frameworks
frameworks: $(FRAMEWORKS)/.installed

# The extended tier runs these programs against a hub. Locust brings gevent and a pytest plugin, so they stay out too.
ZEROMQ_PROGRAMS := build/zeromq-programs
ZEROMQ_PACKAGES := --target $(ZEROMQ_PROGRAMS) locust==2.49.0 imagezmq==1.2.0
$(ZEROMQ_PROGRAMS)/.installed: | $(BIN)/python
	@echo '== installing Locust and imagezmq into $(ZEROMQ_PROGRAMS)'
	@rm -rf $(ZEROMQ_PROGRAMS)
	@[ -x $(BIN)/uv ] && $(BIN)/uv pip install -q --cache-dir build/uv --python $(BIN)/python $(ZEROMQ_PACKAGES) || \
	  $(BIN)/python $(PIP) $(ZEROMQ_PACKAGES)
	@touch $@

.PHONY: zeromq-programs
zeromq-programs: $(ZEROMQ_PROGRAMS)/.installed

# The programs of examples/zeromq, and the tests of bindings/. One that its formatter or linter refuses is not built.
# The test of a program that is not built is skipped, which in CI is a failure.
EXAMPLES := build/examples
BINDINGS := $(addprefix $(EXAMPLES)/,test_rust test_zig packer subscribe)
.PHONY: examples
examples:
	@echo '== building the examples in C, Node.js, Rust and Zig in $(EXAMPLES)'
	@mkdir -p $(EXAMPLES)
	@$(MAKE) --no-print-directory -s -k $(addprefix $(EXAMPLES)/,publish serve.mjs agent_rust agent_zig) $(BINDINGS) || \
	  echo 'note: the tests of the examples that were not built are skipped' >&2

$(EXAMPLES)/publish: examples/zeromq/publish.c
	rm -f $@
	$(CC) -Wall -Wextra $< -lzmq -o $@

# The package has a prebuilt library, so it needs no install script.
$(EXAMPLES)/serve.mjs: examples/zeromq/serve.mjs
	npm install --loglevel error --no-audit --no-fund --no-update-notifier --ignore-scripts --cache $(EXAMPLES)/npm \
	  --prefix $(EXAMPLES) zeromq@6.8.0 >/dev/null
	cp $< $@

# Debian's Rust comes first, because it is the oldest that the crate supports, and its lints do not change.
CARGO := PATH="/usr/bin:$$PATH" CARGO_HOME="$(CURDIR)/$(EXAMPLES)/cargo" CARGO_TARGET_DIR="$(CURDIR)/$(EXAMPLES)/target" \
  CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_TEST_DEBUG=0 cargo --quiet
CRATE := $(wildcard bindings/rust/Cargo.toml bindings/rust/README.md bindings/rust/src/*.rs) $(EXAMPLES)/cargo/config.toml
RUST_EXAMPLES := $(addprefix $(EXAMPLES)/,call packer agent_rust)

$(EXAMPLES)/cargo/config.toml:
	mkdir -p $(@D)
	printf '[source.crates-io]\nreplace-with = "debian"\n[source.debian]\ndirectory = "$(DEBIAN_CRATES)"\n' > $@

# A lock file that another cargo has written would name versions that Debian lacks.
$(EXAMPLES)/test_rust: $(CRATE) $(wildcard bindings/rust/tests/*.rs bindings/rust/examples/*.rs)
	rm -f $@ bindings/rust/Cargo.lock
	cd bindings/rust && $(CARGO) fmt --check && $(CARGO) clippy --all-targets -- -D warnings && $(CARGO) test --doc
	cd bindings/rust && cp "$$($(CARGO) test --test node --no-run --message-format json-render-diagnostics | \
	  sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')" "$(CURDIR)/$@"

$(RUST_EXAMPLES) &: $(CRATE) $(wildcard examples/zeromq/*.rs) examples/zeromq/Cargo.toml
	rm -f $(RUST_EXAMPLES) examples/zeromq/Cargo.lock
	cd examples/zeromq && $(CARGO) fmt --check && $(CARGO) build
	cp $(EXAMPLES)/target/debug/call $(EXAMPLES)/target/debug/packer $(EXAMPLES)
	cp $(EXAMPLES)/target/debug/agent_network $(EXAMPLES)/agent_rust

# For perf/gateway.py.
$(EXAMPLES)/sends_rust: $(CRATE) bindings/rust/examples/sends.rs
	cd bindings/rust && $(CARGO) build --release --example sends
	cp $(EXAMPLES)/target/release/examples/sends $@

# Zig's version is fixed, because the language still changes.
$(EXAMPLES)/zig/.installed: | $(BIN)/python
	$(BIN)/python $(PIP) --upgrade --target $(@D) ziglang==0.17.1
	touch $@

# 'zig build' is not used, because it first compiles its own build system for minutes.
ZIG := ZIG_GLOBAL_CACHE_DIR=$(EXAMPLES)/zig-cache ZIG_LOCAL_CACHE_DIR=$(EXAMPLES)/zig-cache $(EXAMPLES)/zig/ziglang/zig
$(EXAMPLES)/subscribe: examples/zeromq/subscribe.zig
$(EXAMPLES)/agent_zig: examples/zeromq/agent_network.zig
$(EXAMPLES)/test_zig: bindings/zig/tests.zig
$(EXAMPLES)/subscribe $(EXAMPLES)/agent_zig $(EXAMPLES)/test_zig: bindings/zig/zmesh.zig $(EXAMPLES)/zig/.installed
	rm -f $@
	$(ZIG) fmt --check --ast-check build.zig build.zig.zon $(filter %.zig,$^)
	$(ZIG) $(if $(filter %/test_zig,$@),test --test-no-exec,build-exe) -lc -lzmq -femit-bin=$@ \
	  --dep zmesh -Mroot=$(filter-out $<,$(filter %.zig,$^)) -Mzmesh=$<

# -- what people run --------------------------------------------------------------------------------------------------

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

.PHONY: test
test: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.runner.run quick $(TIER_OPTIONS)

.PHONY: test-core
test-core: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.runner.run core $(TESTS)

.PHONY: test-bindings
test-bindings: $(VENV)/.installed-dev system-packages $(BINDINGS)
	$(BIN)/python -m pytest -q tests/bindings

.PHONY: test-macos
test-macos: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.systems.imitation -m tests.runner.run quick $(TESTS)

.PHONY: test-windows
test-windows: build/wine/.installed
	$(BIN)/python -m pytest -v tests/systems/under_wine.py

.PHONY: test-standard
test-standard: test-requirements
	@$(BIN)/python -m tests.runner.run standard $(TIER_OPTIONS)

.PHONY: test-extended
test-extended: test-requirements zeromq-programs
	@$(BIN)/python -m tests.runner.run extended $(TIER_OPTIONS)
ifeq ($(TESTS),)
	@$(MAKE) --no-print-directory test-macos
	@if $(CAN_INSTALL_WINE); then $(MAKE) --no-print-directory test-windows; else echo 'skipped: $(WINE_NEEDS)' >&2; fi
endif

.PHONY: test-all
test-all: test test-standard test-extended

# What the tests beyond `make test` need is downloaded side by side.
.PHONY: test-requirements
test-requirements: $(VENV)/.installed-dev
	@$(MAKE) --no-print-directory -s $(VENV)/.installed-mutants $(VENV)/.installed-model site
	@$(MAKE) --no-print-directory system-packages examples & packages=$$!; \
	$(MAKE) --no-print-directory -s $(NEWER)/.installed & newer=$$!; \
	$(MAKE) --no-print-directory servers $(LOWEST)/.installed frameworks; wait $$packages; wait $$newer

# The tests of examples/retrieval download its embedding model into build/models.
$(VENV)/.installed-model: $(VENV)/.installed-dev examples/retrieval/requirements-model.txt
	$(BIN)/python $(PIP) -r examples/retrieval/requirements.txt -r examples/retrieval/requirements-model.txt
	@touch $@

.PHONY: mistakes
mistakes: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -q -n auto -m 'ablation and not system' $$(grep -rl mark.ablation tests --include='test_*.py')
	$(BIN)/python -m tests.mistakes.plant

$(VENV)/.installed-mutants: $(VENV)/.installed-dev
	$(BIN)/python $(PIP) 'cosmic-ray>=8.4' 'coverage>=7.9'
	@touch $@

.PHONY: mutants
mutants: $(VENV)/.installed-mutants
	@$(BIN)/python -m tests.runner.mutants $(FILES) $(if $(TESTS),--tests $(TESTS)) $(if $(SINCE),--since $(SINCE)) \
	  $(if $(SAMPLE),--sample $(SAMPLE)) $(if $(SEED),--seed $(SEED))

$(VENV)/.installed-coverage: $(VENV)/.installed-dev
	$(BIN)/python $(PIP) 'coverage>=7.9'
	@touch $@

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

$(VENV)/.installed-docs: $(VENV)/.installed
	$(BIN)/python $(PIP) -e '.[docs,gateway]'
	@touch $@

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
