# Installs what the commands need, and again when the project's metadata changes. The Makefile includes this file.

DEBIAN_CRATES := /usr/share/cargo/registry

# Without a cache, nothing is left outside the checkout.
PIP := -m pip install -q --no-cache-dir --no-compile --disable-pip-version-check

# $(call install,ARGUMENTS) uses uv, which needs a fifth of pip's time. It uses pip if uv is missing or fails.
UV = mkdir -p build/uv && TMPDIR="$$PWD/build/uv" $(BIN)/uv pip install -q --cache-dir build/uv --python $(BIN)/python
install = [ -x $(BIN)/uv ] && $(UV) $(1) || $(BIN)/python $(PIP) $(1)

# Debian splits ensurepip into python3-venv. Where that is missing, the machine's own pip fills an environment made without.
$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { \
	  echo "zmesh needs Python 3.14 or newer, and $(PYTHON) is $$($(PYTHON) -V 2>&1): try make PYTHON=python3.14" >&2; exit 1; }
	@if $(PYTHON) -c 'import ensurepip' 2>/dev/null; then \
	  $(PYTHON) -m venv $(VENV); \
	else \
	  $(PYTHON) -m venv --without-pip $(VENV) && $(PYTHON) -m pip --python $(BIN)/python install -q --no-cache-dir pip; \
	fi

$(VENV)/.installed: pyproject.toml setup.cfg | $(BIN)/python
	$(BIN)/python $(PIP) -e '.[uvloop]'
	@touch $@

# uv does not read pip's settings, so it is not installed where those name an index.
DEV_PACKAGES := -e '.[dev,uvloop]'
$(VENV)/.installed-dev: pyproject.toml setup.cfg | $(BIN)/python
	@echo '== installing zmesh and the tools of its tests into $(VENV)'
	@[[ $$($(BIN)/python -m pip config list) == *.index-url=* ]] || $(BIN)/python $(PIP) uv || true
	@$(call install,$(DEV_PACKAGES))
	@touch $@ $(VENV)/.installed

DOCS_PACKAGES := -e '.[docs,gateway]'
$(VENV)/.installed-docs: $(VENV)/.installed
	@echo '== installing Zensical and mkdocstrings into $(VENV)'
	@$(call install,$(DOCS_PACKAGES))
	@touch $@

$(VENV)/.installed-mutants: $(VENV)/.installed-dev
	@echo '== installing Cosmic Ray into $(VENV)'
	@$(call install,'cosmic-ray>=8.4' 'coverage>=7.9')
	@touch $@

$(VENV)/.installed-coverage: $(VENV)/.installed-dev
	@$(call install,'coverage>=7.9')
	@touch $@

# The tests of examples/retrieval download its embedding model into build/models.
$(VENV)/.installed-model: $(VENV)/.installed-dev examples/retrieval/requirements-model.txt
	@echo '== installing the dependencies of examples/retrieval into $(VENV)'
	@$(call install,-r examples/retrieval/requirements.txt -r examples/retrieval/requirements-model.txt)
	@touch $@

# The tests make network namespaces with `ip`, open pages in Chromium and through nginx, ask dnsmasq for names and curl
# for answers, and complete commands in zsh and fish. The other languages need ZeroMQ's headers, Debian's Rust with its
# crates, and npm.
.PHONY: system-packages
system-packages:
	@export PATH="$$PATH:/usr/sbin:/sbin"; \
	missing=(); \
	command -v ip >/dev/null || missing+=(iproute2); \
	command -v nft >/dev/null || missing+=(nftables); \
	command -v curl >/dev/null || missing+=(curl); \
	command -v chromium >/dev/null || missing+=(chromium); \
	command -v nginx >/dev/null || missing+=(nginx-light); \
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

# .python-version is not the newest Python, because sqlcipher3 and onnxruntime have no builds for that.
NEWER := build/newer-python
.PHONY: newer-python
newer-python:
	@if python3.15 -V &>/dev/null; then \
	  $(MAKE) --no-print-directory -s VENV=$(NEWER) PYTHON=python3.15 $(NEWER)/.installed-dev; \
	else \
	  echo "note: the tests on a newer Python need python3.15 on the PATH" >&2; \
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
	@$(call install,$(FRAMEWORK_PACKAGES))
	@touch $@

.PHONY: frameworks
frameworks: $(FRAMEWORKS)/.installed

# The extended tier runs these programs against a hub. Locust brings gevent and a pytest plugin, so they stay out too.
ZEROMQ_PROGRAMS := build/zeromq-programs
ZEROMQ_PACKAGES := --target $(ZEROMQ_PROGRAMS) locust==2.49.0 imagezmq==1.2.0
$(ZEROMQ_PROGRAMS)/.installed: | $(BIN)/python
	@echo '== installing Locust and imagezmq into $(ZEROMQ_PROGRAMS)'
	@rm -rf $(ZEROMQ_PROGRAMS)
	@$(call install,$(ZEROMQ_PACKAGES))
	@touch $@

.PHONY: zeromq-programs
zeromq-programs: $(ZEROMQ_PROGRAMS)/.installed

# The requirements of the tests with the marker `system` are downloaded in parallel.
.PHONY: test-requirements
test-requirements: $(VENV)/.installed-mutants
	@$(MAKE) --no-print-directory system-packages examples & packages=$$!; \
	$(MAKE) --no-print-directory -s newer-python & newer=$$!; \
	$(MAKE) --no-print-directory -s servers $(LOWEST)/.installed frameworks; wait $$packages; wait $$newer
