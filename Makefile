# Two commands do all their own set-up on a fresh Debian 12 with Rust: `make demo` and `make test`.

.PHONY: help demo demo-release test test-e2e test-long unit lint lint-workflows check-arm64 test-client test-all proofs test-console test-api test-miniflare test-hosts soak bench bench-check bench-overlay peers build package release audit test-package sim swarm mutants fuzz docs fmt setup tools browser clients virtual clean

# Checks the host, then installs the given groups of scripts/setup.
prepare = @./scripts/preflight $@ $(1) && ./scripts/setup $(1)
unless_rootless = $(if $(filter 1,$(ROOTLESS)),,$(1))

help: ## list the targets
	@grep -E '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

demo: ## quick build, then a temporary three-node cluster: join, run, fail over (root; ROOTLESS=1 for a reduced demo)
	$(call prepare,compiler $(call unless_rootless,demo))
	cargo build --profile quick --locked -p smartnode --no-default-features
	target/quick/smartnode demo

demo-release: ## the demo with an optimized build
	$(call prepare,compiler $(call unless_rootless,demo))
	cargo build --release --locked -p smartnode
	target/release/smartnode demo

test: ## unit tests, the simulator and core end-to-end tests (root; ROOTLESS=1 for a subset)
	$(call prepare,packages nextest linters clients workerd)
	./scripts/test quick

test-e2e: ## most other cluster tests, Chromium and QEMU (root)
	$(call prepare,packages nextest clients workerd $(call unless_rootless,browser virtual tutorial))
	./scripts/test e2e

test-long: ## the simulator's scenarios and swarms, and cluster tests that take minutes (root)
	$(call prepare,packages nextest clients workerd $(call unless_rootless,browser virtual tutorial))
	./scripts/test long

test-all: export SMARTNODE_TEST_ALL = 1
test-all: ## test, test-e2e, test-long and proofs, with the longest tests at full size (root)
	$(call prepare,packages nextest linters clients workerd $(call unless_rootless,browser releases databases runtimes outside images cloud webapp tutorial catalog))
	./scripts/test all

unit: ## unit tests of one package: P=package, ONLY=filter
	$(if $(P),,$(error no package given; usage: make unit P=PACKAGE [ONLY=FILTER]))
	@./scripts/setup compiler nextest
	PATH="$$PWD/target/tools/nextest/bin:$$PATH" cargo nextest run --locked --lib -p $(P) $(ONLY)

lint: ## check formatting, licences, and the lints of Rust, shell and JavaScript
	$(call prepare,compiler tools linters)
	cargo fmt --all -- --check
	./scripts/lint
	PATH="$$PWD/target/tools/deny/bin:$$PATH" cargo deny --log-level error check bans licenses sources
	cargo clippy --profile quick --locked --workspace --all-targets --all-features -- -D warnings

lint-workflows: ## check the GitHub Actions workflow; needs actionlint, or micromamba to install it
	@./scripts/setup actionlint
	PATH="$$PWD/target/tools/actionlint/bin:$$PATH" actionlint .github/workflows/*.yml

check-arm64: ## cross-build for ARM64, and run that binary as a witness under qemu-user
	@./scripts/setup arm64
	./scripts/cargo-arm64 build --locked -p smartnode --bin smartnode
	cargo build --profile quick --locked -p smartnode --no-default-features
	./scripts/test-witness target/quick/smartnode \
	  qemu-aarch64 -L /usr/aarch64-linux-gnu target/arm64/aarch64-unknown-linux-gnu/debug/smartnode

test-client: ## type-check the client for macOS, and test it on Linux against a cluster (root; needs rustup and micromamba)
	@./scripts/setup packages nextest macos
	./scripts/check-macos
	cargo build --profile quick --locked --workspace --all-targets
	PATH="$$PWD/target/tools/nextest/bin:$$PATH:/usr/sbin:/sbin" \
	  cargo nextest run --cargo-profile quick --locked --workspace --run-ignored all client_only::

proofs: ## long end-to-end tests with real databases, images and runtimes; ONLY=name for one (root)
	./scripts/proofs $(ONLY)

test-console: ## test the console in Chromium, with node failures and partitions (root); SCREENS=1 updates the screenshots
	@./scripts/setup packages nextest browser
	$(if $(SCREENS),SMARTNODE_WRITE_SCREENS=1) ./scripts/test-console

tests_arm64 = $(findstring arm64,$(or $(HOSTS),arm64))
test-hosts: ## test the package on emulated Debian 12, Debian 13 and ARM64 hosts (root; before a release); HOSTS=name, ONLY=filter; HOSTS=cluster12,cluster13 tests synchronous volumes; HOSTS=voters tests host failures and chaos
	@./scripts/setup package baseline hosts $(if $(tests_arm64),arm64)
	$(if $(PACKAGE),,./scripts/build)
	$(if $(ARM64_PACKAGE),,$(if $(tests_arm64),./scripts/cargo-arm64 build --release --locked -p smartnode --bin smartnode))
	cargo build --profile quick --locked --workspace --all-targets
	PATH="$$PATH:/usr/sbin:/sbin" target/quick/test-hosts \
	  PACKAGE=target/release/smartnode ARM64_PACKAGE=target/arm64/aarch64-unknown-linux-gnu/release/smartnode \
	  $(foreach name,PACKAGE ARM64_PACKAGE HOSTS ONLY KEEP ICOUNT CUTS FIO_SECONDS KILL_SECONDS ROUNDS SEED,$(if $($(name)),'$(name)=$($(name))'))

soak: setup ## run random commands and faults on real nodes at two sites (root); MINUTES=n, FROM=n, BINARY=path, REPLAY=file; CHAOS=1 runs overlapping faults under load instead, and SYNC=n faults on synchronous volumes
	@./scripts/setup $(if $(SYNC),databases,$(if $(CHAOS),packages,builds))
	cargo build --profile quick --locked --workspace --all-targets
	PATH="$$PATH:/usr/sbin:/sbin" target/quick/soak \
	  $(foreach name,BINARY FROM SEEDS MINUTES ROUNDS NODES TOPICS SHRINK REPLAY SYNC CHAOS,$(if $($(name)),'$(name)=$($(name))'))

test-api: ## check the API against its OpenAPI document with Schemathesis (root)
	@./scripts/setup packages api
	./scripts/test-api

test-miniflare: ## confirm that the checks of Workers bindings expect Miniflare's results
	./scripts/test-miniflare

bench: ## benchmark against etcd, serf, LXD and podman; ROW=name for one row, RECORD=1 updates the manual's figures
	@./scripts/setup packages peers browser virtual releases catalog
	./scripts/build
	cargo build --profile swarm --locked -p smartnode-sim
	cargo bench --locked -p smartnode-tests --bench fabric -- $(ROW) $(if $(RECORD),--record)

bench-check: ## fail if a headline figure is over 15% worse than in the previous release (root); BASELINE=binary for another
	@./scripts/setup packages proxies $(if $(BASELINE),,baseline)
	./scripts/build
	cargo bench --locked -p smartnode-tests --bench fabric -- --check $(abspath $(BASELINE))

bench-overlay: ## benchmark overlay networks against other tunnels; RECORD=1 updates the manual's figures
	@./scripts/setup packages tunnels
	cargo bench --locked -p smartnode-tests --bench fabric -- overlay overlay-echo $(if $(RECORD),--record)

build: ## build an optimized, stripped binary and a separate debug symbol file
	@./scripts/setup compiler
	./scripts/build

package: ## build the Debian package and the RPM in target/, for this host's glibc
	@./scripts/setup package
	./scripts/build
	./scripts/package

release: ## write archives and packages for glibc 2.28 to target/artifacts; needs micromamba; ARCH=aarch64 cross-builds
	@./scripts/setup package $(if $(filter-out $(shell uname -m),$(filter aarch64,$(ARCH))),arm64)
	./scripts/with-sysroot $(or $(ARCH),$(shell uname -m)) ./scripts/build
	./scripts/check-glibc target/release/smartnode
	./scripts/package
	./scripts/release

audit: ## check the dependencies for security advisories, licences and bans (downloads the RustSec database)
	@./scripts/setup tools
	PATH="$$PWD/target/tools/deny/bin:$$PATH" cargo deny --locked check

test-package: package ## install, upgrade and remove the package on a minimal Debian 12 (root; downloads about 100 MB)
	@./scripts/setup bare
	./scripts/test-package target/smartnode_*.deb

sim: ## simulate one cluster under faults; SEED=n, NODES=n
	cargo run --profile swarm --locked -p smartnode-sim -- run --seed $(or $(SEED),1) --nodes $(or $(NODES),5)

swarm: ## run the simulator with many seeds, from a random one; SEEDS=n, FROM=n, NODES=n, SECONDS=n, SOFTWARE=sites
	cargo build --profile swarm --locked -p smartnode-sim
	target/swarm/smartnode-sim swarm --seeds $(or $(SEEDS),1000) --from $(or $(FROM),$(shell shuf -i 1-999999999 -n 1)) --nodes $(or $(NODES),5) --seconds $(or $(SECONDS),60) --software $(or $(SOFTWARE),node)

mutants: ## check that the simulator detects each bug in sim/mutants; ONLY=name for one
	./scripts/mutants $(ONLY)

fuzz: ## fuzz the parsers under a memory cap; SECONDS=n per target, ONLY=name for one
	@./scripts/setup fuzz
	./scripts/fuzz $(or $(SECONDS),60) $(ONLY)

docs: ## build the manual as a searchable site in target/manual
	@./scripts/setup mdbook
	target/tools/mdbook/bin/mdbook build docs

fmt: ## format the sources
	cargo fmt --all

setup:
	@./scripts/setup packages

peers:
	@./scripts/setup peers

tools:
	@./scripts/setup tools

browser:
	@./scripts/setup browser

clients:
	@./scripts/setup clients

virtual:
	@./scripts/setup virtual

clean: ## remove build artifacts
	cargo clean
