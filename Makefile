# All tasks of this repository; `make` without arguments lists them.
#
# The packages and the benchmarks use the profile `full` in Cargo.toml, or `release` with PGO=0. All other tasks use the quick
# build (`dev`) and one set of features (--workspace): another would compile the dependencies a second time.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

CARGO ?= cargo
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET_DIR)/debug
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/telegraft
# Tools that `make` installs.
export PATH := $(CACHE)/tools/bin:$(PATH)
# The processor of the packages: x86_64 or aarch64. FOREIGN is the same, or empty if it is this computer's.
ARCH := $(shell uname -m)
FOREIGN := $(filter-out $(shell uname -m),$(ARCH))
DIST := $(abspath $(TARGET_DIR))/dist
WITH_ZIG = PATH="$(DIST)/tools/bin:$$PATH" CARGO=$(CARGO)
OPTIMIZED := $(DIST)/$(ARCH)-unknown-linux-gnu/release/telegraft
PROFILED := $(TARGET_DIR)/pgo/telegraft
# Profile-guided optimization runs the program, which this computer cannot do for another processor.
PGO ?= $(if $(FOREIGN),0,1)
# The program of the packages and the benchmarks.
SHIPPED := $(if $(filter 1,$(PGO)),$(PROFILED),$(OPTIMIZED))
MODULES := $(TARGET_DIR)/modules
MACOS := aarch64-apple-darwin
# With any example, the dependencies get the features that they have in the tests, so the program is not compiled a second time.
AS_FOR_TESTS := --example disk_preload

# Seconds that `make bench` measures for.
SECONDS_MEASURED ?= 10

.PHONY: help
help: ## List the tasks
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } /^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' \
	  $(firstword $(MAKEFILE_LIST))
	@echo
	@echo "CARGO_TARGET_DIR sets the build folder (now: $(TARGET_DIR))."

##@ Try it

.PHONY: demo
demo: programs ## Three hosts, a chat, a killed leader, a swapped module; stays up until Ctrl-C
	@$(BIN)/demo

SHOP = cd examples/shop && export PATH="$(abspath $(BIN)):$$PATH" && npm ci --no-audit --no-fund --loglevel=error

.PHONY: shop
shop: setup-node programs ## The ticket shop of examples/shop; stays up until Ctrl-C (needs Node.js)
	$(SHOP) && { node provider.ts & trap "kill $$! 2>/dev/null || true" EXIT; trap : INT; telegraft dev; }

.PHONY: programs
programs: announce ## The programs that `make demo` needs: telegraft, the modules, the demo
	$(CARGO) build --workspace --bin telegraft --bin telegraft-modules --bin demo $(AS_FOR_TESTS)

.PHONY: modules
modules: programs ## Write chat.wasm and the other modules to a folder of files to upload
	@$(BIN)/telegraft-modules $(MODULES)
	@echo "The modules are in $(MODULES)."

##@ Test

# Tests also wait for hosts and timers, so two run for each core. .config/nextest.toml says which tests are slow.
JOBS ?= $(shell echo $$((2 * $$(nproc))))
NEXTEST = $(CARGO) nextest run --workspace --test-threads $(JOBS)
# The tests of a run share compiled modules. They run the program that was just built, even if you edit its sources meanwhile.
COMPILED := $(abspath $(TARGET_DIR))/tmp/compiled
RUN_TESTS = @rm -rf $(COMPILED) && mkdir -p $(COMPILED) && \
  SHARED_TEST_MODULES=$(COMPILED) TELEGRAFT_BIN=$${TELEGRAFT_BIN:-$(abspath $(BIN))/telegraft} $(NEXTEST)
TESTED := --bin telegraft --example disk_preload --example system_preload --example lockstep_preload

.PHONY: test
test: setup-tests announce ## The tests for each commit, or those of any tier with a text in their names: make test [ONLY=TEXT] [IN=PROGRAM]
	$(CARGO) build --workspace $(TESTED) $(if $(IN),--test $(IN),--tests)
	$(RUN_TESTS) $(if $(IN),--test $(IN)) $(if $(ONLY),--ignore-default-filter '$(ONLY)') $(ARGS)

.PHONY: test-slow
test-slow: setup-tests setup-node setup-venv announce ## The tests that `make test` leaves out, and the examples in the code's documentation
	$(CARGO) build --workspace $(TESTED) --tests
	$(RUN_TESTS) --ignore-default-filter --filterset 'not default()' $(ARGS)
	TELEGRAFT_BIN=$(abspath $(BIN))/telegraft $(CARGO) test --workspace --doc --quiet

# Without FIRST, a new seed is drawn and printed. MACHINE: wasm, plain. KEEP: numbers of the faults to keep.
SEEDS ?= 200
MACHINE ?= wasm
SIM = $(BIN)/telegraft-sim
# Optimizes the crates in which long campaigns of this simulator spend their time.
FAST_SIM := $(foreach name,linearizability node ports raft sim,--config profile.dev.package.telegraft-$(name).opt-level=2)

.PHONY: test-steps
test-steps: ## Kill a host before and after each durable step of each command that changes a cluster
	TELEGRAFT_TEST_ALL_STEPS=1 $(MAKE) test IN=cluster ONLY=steps:: ARGS=--profile=campaign

.PHONY: demo-check
demo-check: programs ## The same, stops by itself; fails unless everything worked
	@$(BIN)/demo --check

.PHONY: shop-check
shop-check: setup-web setup-nginx programs ## Check the shop's types, test its modules, and use it in Chromium [SCREENSHOTS=DIR] (needs Node.js)
	$(SHOP) && telegraft deploy --build-only && npm test && npm run test:scenario && $(WITH_BROWSER) npm run test:browser

CHROMIUM ?= chromium
WITH_BROWSER = PATH="$$PATH:$(abspath $(TARGET_DIR))/nginx/usr/sbin" CHROMIUM=$$(command -v $(CHROMIUM))

.PHONY: test-web
test-web: setup-web setup-nginx modules ## Call a cluster with curl, Connect's clients and a page in Chromium (needs Node.js)
	cd tests/browser && npm ci --ignore-scripts --no-audit --no-fund && npm rebuild pnpm
	TELEGRAFT_BIN=$(BIN)/telegraft MODULES=$(MODULES) $(WITH_BROWSER) node --test --test-concurrency=1 tests/browser/*.test.js

.PHONY: test-console
test-console: setup-web modules ## Use the console in Chromium: all pages, a killed host, 5,000 machines [SCREENSHOTS=DIR] (needs Node.js)
	cd console && npm ci --ignore-scripts --no-audit --no-fund
	TELEGRAFT_BIN=$(BIN)/telegraft MODULES=$(MODULES) CHROMIUM=$$(command -v $(CHROMIUM)) \
	  node --test --test-concurrency=1 console/tests/*.test.js

FOLLOW = TELEGRAFT_BIN=$(abspath $(BIN))/telegraft python3 tests/manual/run.py

.PHONY: tutorial-check
tutorial-check: setup-manual programs ## Run the commands and the code of the tutorial, taken from its page (needs Node.js)
	$(FOLLOW) docs/tutorial.md

.PHONY: recipes-check
recipes-check: setup-manual setup-postgres programs ## The same for the recipes [POSTGRES=DIR]
	PATH=$$(echo $(or $(POSTGRES),"$(UNPACKED_POSTGRES)"/usr/lib/postgresql/*/bin)):$$PATH \
	  $(if $(POSTGRES),,LD_LIBRARY_PATH=$$(echo "$(UNPACKED_POSTGRES)"/usr/lib/*-linux-*)) $(FOLLOW) docs/recipes/[a-z]*.md

.PHONY: examples-check
examples-check: setup-manual setup-toolchains programs ## The same for the examples that task pages mark with `test: begin`
	TOOLCHAINS=$(CACHE)/tools/toolchains $(FOLLOW) $$(grep -rl --include='*.md' '<!-- test: begin' docs | sort)

.PHONY: files-check
files-check: setup-seaweed ## Upload, download and remove files in SeaweedFS, also with faults [WEED=FILE]
	@$(CARGO) build --workspace $(SIM_HOSTS)
	PYTHONPATH=benches python3 -B tests/buckets/check.py $(BIN)/telegraft $(WITH_FILES)

.PHONY: plain-clients-check
plain-clients-check: setup-grpc programs ## Run the manual's Go and Java clients against three hosts while leaders are killed (needs Debian's gRPC)
	PYTHONPATH=benches python3 -B tests/plain-clients/check.py $(BIN)/telegraft $(ARGS)

ETCD_CHECK_DIR = $(abspath $(TARGET_DIR))/etcd-check

.PHONY: etcd-check
etcd-check: setup-etcd-check programs ## The etcd example against a real etcd, etcdctl and kube-apiserver [ARGS="--only comparison --seeds 20"]
	PATH="$(ETCD_CHECK_DIR)/programs/bin:$$PATH" PYTHONPATH=benches $(ETCD_CHECK_DIR)/python/bin/python -B \
	  examples/etcd/check/etcd_checks.py $(BIN)/telegraft --data $(ETCD_CHECK_DIR) $(ARGS)

PROMETHEUS_DIR ?= $(abspath $(TARGET_DIR))/prometheus

.PHONY: alerts-check
alerts-check: setup-prometheus ## Test the alert rules with promtool, and fire each one by a fault of a real cluster
	PATH="$(PROMETHEUS_DIR)/usr/bin:$$PATH" $(MAKE) test IN=cluster ONLY=monitoring::alerts:: ARGS=--run-ignored=only

# The releases, the oldest first. Each has a folder in tests/releases (docs/operating/releases.md).
RELEASES := 21d23c1 021b4586 9eb2c300 e3f8f8e4 b9b6c73f c7c4a982
# PREVIOUS may name a folder with a build of the newest one. Otherwise that is built from git, once.
BUILT_RELEASES := $(CACHE)/releases
BUILT_RELEASE := $(BUILT_RELEASES)/$(lastword $(RELEASES))

.PHONY: upgrade-check
upgrade-check: setup-node setup-venv programs ## Upgrade hosts of the previous release under load, then run its clients: make upgrade-check [PREVIOUS=DIR] [ARGS=--help]
	$(if $(PREVIOUS),,CARGO=$(CARGO) tests/releases/build $(lastword $(RELEASES)) $(BUILT_RELEASE) $(TARGET_DIR))
	tests/releases/upgrade.py $(or $(PREVIOUS),$(BUILT_RELEASE)) $(BIN)/telegraft $(ARGS)

NEWEST_ENGINES := $(abspath $(TARGET_DIR))/newest-engines
WITH_NEWEST_ENGINES = CARGO_TARGET_DIR=$(abspath $(TARGET_DIR)) $(MAKE) --directory $(NEWEST_ENGINES)

.PHONY: engines-check
engines-check: setup ## Build a copy with the newest Wasmtime and SQLite; run the hostile modules and the comparison with plain SQLite
	rm -rf $(NEWEST_ENGINES)
	CARGO=$(CARGO) tools/newest-engines $(NEWEST_ENGINES)
	$(WITH_NEWEST_ENGINES) test IN=cluster ONLY=hostile::
	$(WITH_NEWEST_ENGINES) test IN=machine ONLY=plain_sqlite::

.PHONY: raft-scripts
raft-scripts: announce ## Run interaction scripts against the consensus core: make raft-scripts SCRIPTS=DIR
	@test -n "$(SCRIPTS)" || { echo "Name the folder of the scripts: make raft-scripts SCRIPTS=DIR" >&2; exit 2; }
	$(CARGO) build --workspace --example raft_scripts
	$(BIN)/examples/raft_scripts $(SCRIPTS)

# Seconds for each target. TARGET: one of fuzz/src/bin; without it, all run.
SECONDS ?= 60

.PHONY: fuzz
fuzz: setup ## Feed each decoder of bytes from outside with damaged input: make fuzz SECONDS=60 [TARGET=name]
	@CARGO=$(CARGO) CARGO_TARGET_DIR=$(TARGET_DIR) fuzz/run $(SECONDS) $(TARGET)

##@ Simulate and inject faults

.PHONY: sim
sim: announce ## Run whole nodes through simulated faults: make sim SEEDS=200 [FIRST=SEED] [MACHINE=plain] [FAST=1]
	@$(CARGO) build --workspace --bin telegraft-sim $(AS_FOR_TESTS) $(if $(filter 1,$(FAST)),$(FAST_SIM))
	@$(SIM) run --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST)) --machine $(MACHINE)

.PHONY: sim-replay
sim-replay: announce ## Replay one simulated world and show every event: make sim-replay SEED=7 [KEEP=1,4] [MACHINE=plain]
	@test -n "$(SEED)" || { echo "Name the seed: make sim-replay SEED=7" >&2; exit 2; }
	@$(CARGO) build --workspace --bin telegraft-sim $(AS_FOR_TESTS)
	@$(SIM) replay --seed $(SEED) $(if $(KEEP),--keep $(KEEP)) $(if $(VOTERS),--voters $(VOTERS)) --machine $(MACHINE)

.PHONY: sim-speed
sim-speed: announce ## Simulated seconds per second on one core, with and without the Wasm guest
	@$(CARGO) build --workspace --bin telegraft-sim $(AS_FOR_TESTS)
	@$(SIM) speed

# Only this program, which is never shipped, is built with the switches that reintroduce known bugs.
HUNTS ?= 1

.PHONY: sim-defects
sim-defects: announce ## Reintroduce known bugs, one at a time; show which checker finds each, after how many seeds [HUNTS=5]
	@$(CARGO) build --workspace --bin telegraft-sim $(AS_FOR_TESTS) --features telegraft-sim/defects $(FAST_SIM)
	@$(CARGO) test --quiet --workspace --test worlds --features telegraft-sim/defects $(FAST_SIM) found_seeds
	@$(SIM) defects --times $(HUNTS) $(if $(ONLY),--only $(ONLY))

# With FAST=1, the hosts of the campaign of faults are the program of the packages.
HOSTS = $(if $(filter 1,$(FAST)),shipped)
WITH_HOSTS = $(if $(filter 1,$(FAST)),TELEGRAFT_BIN=$(abspath $(SHIPPED)))
SIM_HOSTS = --bin telegraft --bin sim-hosts --example lockstep_preload --example disk_preload
# Optimizes the crates in which worlds spend their time. The libraries stay those of the usual build.
FAST_HOSTS := $(foreach name,client directory log machine node ports program proto server worlds \
  $(addprefix server-,access api backups base calls cluster data events member replica transport),\
  --config profile.dev.package.telegraft-$(name).opt-level=1)

.PHONY: sim-hosts
sim-hosts: SEEDS = 20
sim-hosts: announce ## Run clusters of the real program in simulated time: make sim-hosts SEEDS=20 [FIRST=SEED] [FAST=1] [ARGS=--help]
	@$(CARGO) build --workspace $(SIM_HOSTS) $(if $(filter 1,$(FAST)),$(FAST_HOSTS))
	@$(BIN)/sim-hosts --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST)) $(ARGS)

.PHONY: sim-hosts-defects
sim-hosts-defects: announce ## Show that sim-hosts finds the known bugs of the releases 021b4586, 9eb2c300, e3f8f8e4 and b9b6c73f, which are built from git once
	@$(CARGO) build --workspace $(SIM_HOSTS)
	CARGO=$(CARGO) tests/releases/build 021b4586 $(BUILT_RELEASES)/021b4586 $(TARGET_DIR)
	CARGO=$(CARGO) tests/releases/build 9eb2c300 $(BUILT_RELEASES)/9eb2c300 $(TARGET_DIR)
	CARGO=$(CARGO) tests/releases/build e3f8f8e4 $(BUILT_RELEASES)/e3f8f8e4 $(TARGET_DIR)
	CARGO=$(CARGO) tests/releases/build b9b6c73f $(BUILT_RELEASES)/b9b6c73f $(TARGET_DIR)
	tests/worlds/defects $(BIN)/sim-hosts $(BUILT_RELEASES)

# Without SEED, a seed is drawn and printed. JSON=1 prints one line for programs. ONLY: a part of the names of the faults
# to play. IGNORE_LOG_SYNCS=1 shows that a round can fail. PROXIES=1: no network namespaces.
ROUNDS ?= 5

.PHONY: faults
faults: announce $(HOSTS) ## Break the hosts, networks and disks of real clusters under load: make faults ROUNDS=5 [SEED=7] [ONLY=power] [FAST=1]
	@$(CARGO) build --workspace --bin telegraft --bin faults --example disk_preload --example system_preload
	@$(WITH_HOSTS) $(BIN)/faults --rounds $(ROUNDS) $(if $(SEED),--seed $(SEED)) $(if $(JSON),--json) \
	  $(if $(ONLY),--only "$(ONLY)") $(if $(IGNORE_LOG_SYNCS),--ignore-log-syncs) $(if $(PROXIES),--proxies)

.PHONY: call-defects
call-defects: announce ## Build programs that lose and double a module's call, and show that sim-hosts and faults find both
	@$(CARGO) build --workspace --bin sim-hosts --bin faults --example lockstep_preload --example disk_preload --example system_preload
	CARGO=$(CARGO) tests/defects/find $(BIN)

##@ Lint

.PHONY: fmt
fmt: setup ## Format the code (the only task here that changes it)
	$(CARGO) fmt --all

.PHONY: fmt-check
fmt-check: setup
	$(CARGO) fmt --all --check

WITH_FUZZ := --features telegraft-fuzz/targets

.PHONY: lint
lint: fmt-check announce ## Formatting and clippy, also of the fuzz targets; every warning is an error
	$(CARGO) clippy --workspace --all-targets $(WITH_FUZZ) -- -D warnings

LINTERS := $(TARGET_DIR)/linters

.PHONY: lint-scripts
lint-scripts: setup-node setup-linters ## Ruff and mypy for Python, ESLint and tsc for TypeScript and JavaScript, ShellCheck
	$(LINTERS)/bin/python tools/lint/check.py

.PHONY: lint-docs
lint-docs: announce ## The links in the code's documentation
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --lib --bin demo --bin faults --bin large --bin sim-hosts \
	  $(AS_FOR_TESTS) $(WITH_FUZZ) --no-deps --document-private-items --keep-going

.PHONY: lint-workflow
lint-workflow: setup-actionlint ## The hosted workflow, with actionlint
	actionlint .github/workflows/*.yml

.PHONY: proto-check
proto-check: setup-node ## Fail on a change of the protobuf files that breaks a release (needs Node.js)
	cd console && npm ci --ignore-scripts --no-audit --no-fund
	tests/releases/check-proto console/node_modules/.bin/buf $(RELEASES)

.PHONY: audit
audit: setup-advisories setup-audit ## Check Cargo.lock against RustSec's advisories, and the licenses: make audit [DB=DIR, a copy of the database]
	$(CARGO) audit --deny warnings $(if $(DB),--db "$(DB)" --no-fetch)
	$(CARGO) deny --locked check licenses

##@ Generate

# One test at a time, because one of them reads the alert rules that another writes.
.PHONY: reference
reference: ## Write docs/reference from the program's commands, settings and metrics
	UPDATE_GOLDENFILES=1 $(MAKE) test IN=cluster ONLY=::reference:: JOBS=1

.PHONY: console
console: setup-node ## Bundle console/ into console/dist, which is committed and built into the host (needs Node.js)
	cd console && npm ci --ignore-scripts --no-audit --no-fund
	cd console && npx prettier --log-level warn --write "src/**/*.ts*" tests build.js && npm run generate && npx tsc && node build.js

MDBOOK ?= mdbook

.PHONY: docs
docs: setup-mdbook ## The manual as a site with search, in target/site [SOURCE_URL=where links to source code lead]
	@tools/site/build.py $(MDBOOK) $(TARGET_DIR)/site
	@echo "Open $(abspath $(TARGET_DIR))/site/index.html in a browser."

##@ Benchmark

.PHONY: measured
measured: shipped
	@mkdir -p $(MODULES)
	@for name in bank chat echo etcd kv teller; do \
	  rm -f $(MODULES)/$$name.wasm; $(SHIPPED) module example $$name --out $(MODULES)/$$name.wasm >/dev/null; \
	done

BENCH_FILES = --module $(MODULES)/chat.wasm --data $(TARGET_DIR)/bench
BENCH = $(SHIPPED) bench --own-cluster $(BENCH_FILES) --payload 200 --seconds $(SECONDS_MEASURED)

.PHONY: bench
bench: measured ## Load on a cluster of its own: one JSON line each for 1, 64 and 256 clients, a killed leader, idling
	$(BENCH) --clients 1,64,256 --report $(TARGET_DIR)/bench.html
	$(BENCH) --kill-leader
	$(BENCH) --idle $(SECONDS_MEASURED)

.PHONY: bench-calls
bench-calls: measured ## Calls between machines and of HTTP servers, compared with clients' writes [ARGS="--rounds 5"]
	$(SHIPPED) bench calls --own-cluster --module $(MODULES)/teller.wasm --data $(TARGET_DIR)/bench \
	  --report $(TARGET_DIR)/bench-calls.html $(ARGS)

.PHONY: bench-rollout
bench-rollout: measured ## A migration of 1,000 machines under writes [ARGS="--machines 5000"]
	$(SHIPPED) bench rollout --own-cluster --module tests/modules/contract-0.1/chat.wasm --next $(MODULES)/chat.wasm \
	  --data $(TARGET_DIR)/bench --report $(TARGET_DIR)/bench-rollout.html $(ARGS)

.PHONY: bench-data
bench-data: measured ## A million and ten million rows in and out: time and peak memory [ARGS="--rows 1000000 --hosts 1"]
	python3 benches/data.py $(SHIPPED) --data $(TARGET_DIR)/bench $(ARGS)

.PHONY: bench-healing
bench-healing: measured ## A stalled disk, then two dead hosts of five, under load: the time without writes, and to full redundancy
	@$(CARGO) build --workspace $(AS_FOR_TESTS)
	python3 benches/healing.py $(SHIPPED) --preload $(BIN)/examples/libdisk_preload.so --data $(TARGET_DIR)/bench $(ARGS)

.PHONY: bench-failover
bench-failover: measured ## The first write after the leader's death, with slow syncs on one disk or on all [ARGS="OTHER_PROGRAM --turns 5"]
	@$(CARGO) build --workspace $(AS_FOR_TESTS)
	python3 -B benches/failover.py $(SHIPPED) $(ARGS) --preload $(BIN)/examples/libdisk_preload.so --data $(TARGET_DIR)/bench

.PHONY: bench-waiting
bench-waiting: measured ## The memory of 10,000 waiting calls, and the time from a write to its waiter's answer [ARGS="--calls 1000"]
	python3 -B benches/waiting.py $(SHIPPED) --data $(TARGET_DIR)/bench $(ARGS)

.PHONY: bench-size
bench-size: measured ## Migrations, snapshots, backups and a new replica of a large machine [ARGS="--megabytes 3000" or "--deployments 365"]
	python3 -B benches/size.py $(SHIPPED) --data $(TARGET_DIR)/bench $(ARGS)

WEED ?= $(TARGET_DIR)/seaweed/bin/weed
# The newest build of the tests' module that has files.
WITH_FILES = "$$(ls -t $(BIN)/build/telegraft-fixtures/*/out/orders.wasm | sed -n 1p)" $(WEED) --data $(TARGET_DIR)/bench $(ARGS)

.PHONY: bench-files
bench-files: setup-seaweed measured ## A file of 1 GB in and out of hosts with 512 MiB: peak memory, and the latency of writes
	@$(CARGO) build --workspace $(SIM_HOSTS)
	python3 -B benches/files.py $(SHIPPED) $(WITH_FILES)

.PHONY: bench-requests
bench-requests: setup-seaweed measured ## The requests that 1,000 idle and busy machines send to a bucket [ARGS="--machines 50"]
	python3 -B benches/bucket_requests.py $(SHIPPED) $(WEED) --data $(TARGET_DIR)/bench $(ARGS)

.PHONY: bench-soak
bench-soak: announce $(HOSTS) ## Five minutes of hungry and hostile machines on three hosts of 512 MiB [ARGS=SECONDS] [FAST=1]
	@$(CARGO) build --workspace --bin telegraft --example soak
	@$(WITH_HOSTS) $(BIN)/examples/soak $(ARGS)

ETCD ?= etcd

.PHONY: bench-etcd
bench-etcd: setup-etcd measured ## The same load on etcd and Telegraft, in turns: make bench-etcd [ARGS="--rows 64,256 --rounds 5 --seconds 8"]
	$(SHIPPED) bench etcd $(BENCH_FILES) --etcd $(ETCD) $(ARGS)

# POSTGRES names a folder with PostgreSQL's programs. Without it, Debian's are unpacked into POSTGRES_DIR, which also gets
# the data. PostgreSQL does not run as root, and another user may be unable to enter root's build folder.
POSTGRES_DIR ?= $(if $(filter 0,$(shell id -u)),/var/cache/telegraft-postgres,$(abspath $(TARGET_DIR))/postgres)
UNPACKED_POSTGRES = $(POSTGRES_DIR)/unpacked

.PHONY: bench-postgres
bench-postgres: setup-postgres measured ## The bank on PostgreSQL and Telegraft, in turns: make bench-postgres [POSTGRES=DIR] [ARGS="--rows one,best"]
	$(if $(POSTGRES),,LD_LIBRARY_PATH=$$(echo "$(UNPACKED_POSTGRES)"/usr/lib/*-linux-*)) $(SHIPPED) bench postgres \
	  --module $(MODULES)/bank.wasm --data "$(POSTGRES_DIR)/data" \
	  --postgres $(or $(POSTGRES),"$(UNPACKED_POSTGRES)"/usr/lib/postgresql/*/bin) $(ARGS)

.PHONY: optimized-release
optimized-release: setup ## Build the newest release as `cargo install` does, once, and keep it for comparisons of speed
	AS_RELEASED=1 CARGO=$(CARGO) tests/releases/build $(lastword $(RELEASES)) $(BUILT_RELEASE)-optimized $(TARGET_DIR)
	@echo "The release is $(BUILT_RELEASE)-optimized/telegraft. make speed-check compares the program with it."

# Both programs are built without a profile, whose gain would hide a loss in the code.
.PHONY: speed-check
speed-check: optimized $(if $(PREVIOUS),,optimized-release) ## Fail if a headline figure is worse than in the newest release [PREVIOUS="PROGRAM…"] [ARGS="--only writes"]
	python3 -B benches/speed_check.py $(OPTIMIZED) $(or $(PREVIOUS),$(BUILT_RELEASE)-optimized/telegraft) \
	  --data $(TARGET_DIR)/bench $(ARGS)

##@ Package

.PHONY: profiled
profiled: setup setup-zig setup-curl setup-llvm-tools ## The program of the packages and the benchmarks: profile-guided, as target/pgo/telegraft
	@test -z "$(FOREIGN)" || { echo "PGO=1 puts load on the program, so build it on $(ARCH)." >&2; exit 2; }
	@$(WITH_ZIG) tools/pgo/build $(dir $(PROFILED))

.PHONY: optimized
optimized: announce setup-zig ## The program that they use with PGO=0 or for another processor, in target/dist [ARCH=aarch64]
	$(WITH_ZIG) CARGO_TARGET_DIR=$(DIST) tools/dist/compile $(ARCH) release

.PHONY: shipped
shipped: $(if $(filter 1,$(PGO)),profiled,optimized)

PACKAGES := $(TARGET_DIR)/package$(FOREIGN:%=-%)
ENGINE ?= $(if $(shell command -v podman),podman,docker)
IMAGE ?= localhost/telegraft:latest
# The Debian release of this computer.
BASE ?= docker.io/library/$(shell . /etc/os-release && echo "$$ID:$$VERSION_CODENAME$$(test $$ID != debian || echo -slim)")

.PHONY: dist
dist: setup-package setup-node shipped ## The files of a release, in target/package: archive, Debian, npm, wheels [ARCH=aarch64] [PGO=0]
	@$(WITH_ZIG) tools/dist/pack $(SHIPPED) $(PACKAGES)

.PHONY: package
package: setup-package shipped ## Only the Debian package, as target/package/telegraft.deb [PGO=0]
	@$(WITH_ZIG) deploy/debian/build $(SHIPPED) $(PACKAGES)

.PHONY: image
image: package ## The container image, from the package: make image [ENGINE=podman] [IMAGE=NAME:TAG] [BASE=IMAGE]
	$(ENGINE) build --file deploy/container/Containerfile --build-arg BASE=$(BASE) --tag $(IMAGE) $(PACKAGES)

##@ Check a release

# The checks that .ci/run leaves out, the quick ones first. `call-defects` is last, because builds after it compile most crates again.
RELEASE_CHECKS := docs lint-docs lint-workflow audit alerts-check test-web test-console tutorial-check recipes-check \
  examples-check files-check etcd-check sim faults test-slow test-steps upgrade-check sim-defects sim-hosts-defects fuzz macos-check \
  plain-clients-check optimized-check speed-check dist-check package-check image-check chart-check install-check call-defects

.PHONY: release-check
release-check: ## Every check that .ci/run leaves out, with one line for each; continues where it stopped [ONLY="audit fuzz"] [SKIP=image-check]
	@tools/release-check $(TARGET_DIR)/release-check $(or $(ONLY),$(RELEASE_CHECKS))

.PHONY: optimized-check
optimized-check: setup-tests setup-package shipped ## Run the hostile modules and SQL with the packages' program, and mix it with the quick build [ARCH=aarch64] [PGO=0]
	$(CARGO) build --workspace $(TESTED) --test cluster
	TELEGRAFT_BIN=$(abspath $(SHIPPED)) $(if $(FOREIGN),tools/dist/emulate $(SHIPPED)) $(NEXTEST) --test cluster $(ARGS) \
	  --ignore-default-filter --run-ignored all --filterset 'test(/^(hostile|sql|upgrade::builds)::/)'

.PHONY: macos-check
macos-check: announce setup-zig setup-macos ## Check the program's Rust for macOS, and compile its C and C++, without linking
	$(WITH_ZIG) cargo-zigbuild check --locked --keep-going --package telegraft-program --target $(MACOS)

.PHONY: dist-check
dist-check: dist ## Install each of them without Rust, and run the chat and a new project
	@deploy/check/dist $(PACKAGES)

.PHONY: install-check
install-check: setup-tests ## Install the newest commit with `cargo install --git`; run the README's commands and the hostile modules with it
	tests/install/check $(TARGET_DIR)/installed
	TELEGRAFT_BIN=$(abspath $(TARGET_DIR))/installed/bin/telegraft $(NEXTEST) --test cluster --ignore-default-filter --filterset 'test(/^(manual|hostile|sql)::/)'

.PHONY: package-check
package-check: setup-package-check package ## As root: install, join, upgrade and remove the package on three systems with systemd
	@deploy/check/package $(PACKAGES)/telegraft.deb

.PHONY: image-check
image-check: setup-image-check package ## As root: build the image, and run both compose files in Podman
	@deploy/check/image $(PACKAGES)/telegraft.deb

.PHONY: chart-check
chart-check: setup-chart-check package ## As root: install the Helm chart into a control plane, and run its pods in Podman
	@deploy/check/chart $(PACKAGES)/telegraft.deb

##@ Prepare

# Cargo tells two clones' crates apart only by the times of their files, so it could take another clone's program for this one's.
.PHONY: announce
announce: setup
	@if ! test -d $(BIN)/build && ! test -d $(DIST)/release; then \
	  echo "This is the first build in $(TARGET_DIR). It takes many minutes and some gigabytes of disk; later builds reuse it."; \
	elif test "$$(cat $(TARGET_DIR)/clone 2>/dev/null)" != "$(CURDIR)"; then \
	  echo "$(TARGET_DIR) may have the build of another clone, so Telegraft's own crates are compiled again."; \
	  (cd $(TARGET_DIR) && find debug release guests dist -name fingerprint \( -path '*/build/telegraft*' -o -path '*/build/guest-*' \) \
	    -prune -exec rm -r {} +) 2>/dev/null || true; \
	fi; \
	mkdir -p $(TARGET_DIR) && echo "$(CURDIR)" >$(TARGET_DIR)/clone

# tools/setup installs what is missing, or says exactly what to install. For `make release-check`, a failure of a task `setup-…`
# means that this computer cannot run a check.
SETUP = @$(foreach name,CARGO TARGET_DIR CACHE DIST ARCH LINTERS CHROMIUM ETCD MDBOOK WEED PROMETHEUS_DIR UNPACKED_POSTGRES,$(name)="$($(name))") \
  tools/setup

.PHONY: setup
setup: ## Install what the build needs, or say what to install. `make setup-TOOL` does so for any tool of tools/setup
	$(SETUP) build

setup-%:
	$(SETUP) $*
