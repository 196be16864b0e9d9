# Two commands do all their own set-up on a fresh Debian 12 with Rust: `make demo` and `make test`.

.PHONY: help demo test test-all proofs test-console test-api test-guests chaos chaos-vm bench bench-overlay peers build package test-package sim swarm mutants fmt setup tools browser clients virtual clean

help: ## this list
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

demo: setup ## build, then a throw-away fabric of three nodes: join, run, fail over
	cargo build --release --locked -p smartnode
	target/release/smartnode demo

test: setup tools browser clients virtual ## formatting, lints, licences, all tests, the simulator's determinism check and a short swarm
	./scripts/test

test-all: export SMARTNODE_TEST_ALL = 1
test-all: test ## the same, with all that its longest tests can do

proofs: setup tools browser ## databases and a shop that lose their hosts, images and runtimes of others: minutes each; ONLY=name for one (root)
	./scripts/proofs $(ONLY)

test-console: setup tools browser ## the console in Chromium, through deaths and partitions (root); SCREENS=1 writes the pictures of docs/console.md
	$(if $(SCREENS),SMARTNODE_WRITE_SCREENS=1) ./scripts/test-console

test-guests: setup ## what becomes of machines when hosts reboot, lose power, are cloned (root; some minutes); ONLY=name for one story
	@./scripts/setup guests
	./scripts/guests/run $(PROGRAM)

chaos: setup ## real nodes under seeded faults, with a report in target/chaos (root; two minutes a seed); FROM=n, SEEDS=n, SECONDS=n
	./scripts/chaos $(or $(FROM),1) $(or $(SEEDS),2) $(or $(SECONDS),60)

chaos-vm: setup ## the same on three emulated hosts with systemd and the package (root; ten minutes a seed)
	@./scripts/setup guests
	cargo build --release --locked -p smartnode
	./scripts/chaos guests $(or $(FROM),1) $(or $(SEEDS),1) $(or $(SECONDS),120)

test-api: setup ## compares the admin API with its description, by schemathesis (root)
	./scripts/test-api

bench: setup peers browser virtual ## figures beside those of etcd, serf, LXD and podman; ROW=name for one row, RECORD=1 writes docs/figures.md
	cargo build --release --locked -p smartnode
	cargo build --profile swarm --locked -p smartnode-sim
	cargo bench --locked -p smartnode-tests --bench fabric -- $(ROW) $(if $(RECORD),--record)

bench-overlay: setup ## figures of overlay networks alone, beside those of other tunnels; RECORD=1 writes docs/figures.md
	@./scripts/setup tunnels
	cargo bench --locked -p smartnode-tests --bench fabric -- overlay $(if $(RECORD),--record)

build: ## the binary, optimised, and its line numbers in a file beside it
	./scripts/build

package: ## the Debian package, in target/
	@./scripts/setup package
	./scripts/build
	./scripts/package

test-package: package ## installs, upgrades and removes the package in a bare Debian 12 (root; loads some 100 MB)
	@./scripts/setup bare
	./scripts/test-package target/smartnode_*.deb

sim: ## one simulated cluster under faults; SEED=n chooses which, NODES=n how many hosts
	cargo run --profile swarm --locked -p smartnode-sim -- run --seed $(or $(SEED),1) --nodes $(or $(NODES),5)

swarm: ## the simulator's long swarm: SEEDS=n, FROM=n, NODES=n, SECONDS=n
	cargo build --profile swarm --locked -p smartnode-sim
	target/swarm/smartnode-sim swarm --seeds $(or $(SEEDS),1000) --from $(or $(FROM),1) --nodes $(or $(NODES),5) --seconds $(or $(SECONDS),60)

mutants: ## plants each bug of sim/mutants in a copy of the sources, for a swarm to find; ONLY=name for one
	./scripts/mutants $(ONLY)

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

clean: ## remove what was built
	cargo clean
