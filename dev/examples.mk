# Builds the examples and the bindings in other languages. The Makefile includes this file.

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
	rm -rf $(@D)
	$(call install,--target $(@D) ziglang==0.17.1)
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
