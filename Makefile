# All tasks of this repository; `make` without arguments lists them.
#
# The packages and the benchmarks use the profile `release` in Cargo.toml, or `full` with PGO=1. All other tasks use the quick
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
# The program of the packages and the benchmarks.
SHIPPED := $(if $(filter 1,$(PGO)),$(PROFILED),$(OPTIMIZED))
MODULES := $(TARGET_DIR)/modules
WASM_TARGET := wasm32-unknown-unknown
MACOS := aarch64-apple-darwin
# With any example, the dependencies get the features that they have in the tests, so the program is not compiled a second time.
AS_FOR_TESTS := --example disk_preload

# Seconds that `make bench` measures for.
SECONDS_MEASURED ?= 10

.PHONY: help
help: ## List the tasks
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))
	@echo
	@echo "  CARGO_TARGET_DIR sets the build folder (now: $(TARGET_DIR))."

.PHONY: demo
demo: programs ## Three hosts, a chat, a killed leader, a swapped module; stays up until Ctrl-C
	@$(BIN)/demo

.PHONY: demo-check
demo-check: programs ## The same, stops by itself; fails unless everything worked
	@$(BIN)/demo --check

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

# The checks that .ci/run leaves out, the quick ones first. `call-defects` is last, because builds after it compile most crates again.
RELEASE_CHECKS := docs lint-docs lint-workflow audit alerts-check test-web test-console tutorial-check recipes-check files-check \
  sim faults test-slow test-steps upgrade-check sim-defects sim-hosts-defects fuzz macos-check optimized-check dist-check \
  package-check image-check chart-check install-check call-defects

.PHONY: release-check
release-check: ## Every check that .ci/run leaves out, with one line for each; continues where it stopped [ONLY="audit fuzz"]
	@tools/release-check $(TARGET_DIR)/release-check $(or $(ONLY),$(RELEASE_CHECKS))

CHROMIUM ?= chromium
WITH_BROWSER = PATH="$$PATH:$(abspath $(TARGET_DIR))/nginx/usr/sbin" CHROMIUM=$$(command -v $(CHROMIUM))

.PHONY: test-web
test-web: setup-web setup-nginx modules ## Call a cluster with curl, Connect's clients and a page in Chromium (needs Node.js)
	cd tests/browser && npm ci --ignore-scripts --no-audit --no-fund
	TELEGRAFT_BIN=$(BIN)/telegraft MODULES=$(MODULES) $(WITH_BROWSER) node --test --test-concurrency=1 tests/browser/*.test.js

SHOP = cd examples/shop && export PATH="$(abspath $(BIN)):$$PATH" && npm ci --no-audit --no-fund --loglevel=error

.PHONY: shop
shop: setup-node programs ## The ticket shop of examples/shop; stays up until Ctrl-C (needs Node.js)
	$(SHOP) && { node --import tsx provider.ts & trap "kill $$! 2>/dev/null || true" EXIT; trap : INT; telegraft dev; }

.PHONY: shop-check
shop-check: setup-web setup-nginx programs ## Check the shop's types, test its modules, and use it in Chromium [SCREENSHOTS=DIR] (needs Node.js)
	$(SHOP) && telegraft deploy --build-only && npm test && npm run test:scenario && $(WITH_BROWSER) npm run test:browser

FOLLOW = TELEGRAFT_BIN=$(abspath $(BIN))/telegraft python3 tests/manual/run.py

.PHONY: tutorial-check
tutorial-check: setup-manual programs ## Run the commands and the code of the tutorial, taken from its page (needs Node.js)
	$(FOLLOW) docs/tutorial.md

.PHONY: recipes-check
recipes-check: setup-manual setup-postgres programs ## The same for the recipes [POSTGRES=DIR]
	PATH=$$(echo $(or $(POSTGRES),"$(UNPACKED_POSTGRES)"/usr/lib/postgresql/*/bin)):$$PATH \
	  $(if $(POSTGRES),,LD_LIBRARY_PATH=$$(echo "$(UNPACKED_POSTGRES)"/usr/lib/*-linux-*)) $(FOLLOW) docs/recipes/[a-z]*.md

.PHONY: console
console: setup-node ## Bundle console/ into console/dist, which is committed and built into the host (needs Node.js)
	cd console && npm ci --ignore-scripts --no-audit --no-fund
	cd console && npx prettier --log-level warn --write "src/**/*.ts*" tests build.js && npm run generate && npx tsc && node build.js

.PHONY: test-console
test-console: setup-web modules ## Use the console in Chromium: all pages, a killed host, 5,000 machines [SCREENSHOTS=DIR] (needs Node.js)
	cd console && npm ci --ignore-scripts --no-audit --no-fund
	TELEGRAFT_BIN=$(BIN)/telegraft MODULES=$(MODULES) CHROMIUM=$$(command -v $(CHROMIUM)) \
	  node --test --test-concurrency=1 console/tests/*.test.js

.PHONY: programs
programs: announce ## The programs that `make demo` needs: telegraft, the modules, the demo
	$(CARGO) build --workspace --bin telegraft --bin telegraft-modules --bin demo $(AS_FOR_TESTS)

.PHONY: optimized
optimized: announce setup-zig ## The program of the packages and the benchmarks, in target/dist [ARCH=aarch64]
	$(WITH_ZIG) CARGO_TARGET_DIR=$(DIST) tools/dist/compile $(ARCH) release

.PHONY: profiled
profiled: setup setup-zig setup-curl setup-llvm-tools ## The program that they use with PGO=1: profile-guided, as target/pgo/telegraft
	@test -z "$(FOREIGN)" || { echo "PGO=1 puts load on the program, so build it on $(ARCH)." >&2; exit 2; }
	@if ! test -x $(PROFILED) || test -n "$$(find . \( -samefile $(TARGET_DIR) -o -name .git -o -name .cargo -o -name node_modules \) -prune -o -type f -newer $(PROFILED) -print -quit)"; then \
	  echo "This compiles the program twice, with all optimization."; \
	  $(WITH_ZIG) tools/pgo/build $(dir $(PROFILED)); \
	fi

.PHONY: shipped
shipped: $(if $(filter 1,$(PGO)),profiled,optimized)

.PHONY: optimized-check
optimized-check: setup-tests setup-package shipped ## Run the hostile modules and SQL with the packages' program, and mix it with the quick build [ARCH=aarch64] [PGO=1]
	$(CARGO) build --workspace $(TESTED) --test cluster
	TELEGRAFT_BIN=$(abspath $(SHIPPED)) $(if $(FOREIGN),tools/dist/emulate $(SHIPPED)) $(NEXTEST) --test cluster $(ARGS) \
	  --ignore-default-filter --run-ignored all --filterset 'test(/^(hostile|sql|upgrade::builds)::/)'

.PHONY: macos-check
macos-check: announce setup-zig setup-macos ## Check the program's Rust for macOS, and compile its C and C++, without linking
	$(WITH_ZIG) cargo-zigbuild check --locked --keep-going --package telegraft-program --target $(MACOS)

.PHONY: measured
measured: shipped
	@mkdir -p $(MODULES)
	@for name in bank chat echo kv teller; do \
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

.PHONY: bench-size
bench-size: measured ## Migrations, snapshots, backups and a new replica of a large machine [ARGS="--megabytes 3000" or "--deployments 365"]
	python3 -B benches/size.py $(SHIPPED) --data $(TARGET_DIR)/bench $(ARGS)

WEED ?= $(TARGET_DIR)/seaweed/bin/weed
# The newest build of the tests' module that has files.
WITH_FILES = "$$(ls -t $(BIN)/build/telegraft-fixtures-*/out/orders.wasm | sed -n 1p)" $(WEED) --data $(TARGET_DIR)/bench $(ARGS)

.PHONY: bench-files
bench-files: setup-seaweed measured ## A file of 1 GB in and out of hosts with 512 MiB: peak memory, and the latency of writes
	@$(CARGO) build --workspace $(SIM_HOSTS)
	python3 -B benches/files.py $(SHIPPED) $(WITH_FILES)

.PHONY: files-check
files-check: setup-seaweed ## Upload, download and remove files in SeaweedFS, also with faults [WEED=FILE]
	@$(CARGO) build --workspace $(SIM_HOSTS)
	PYTHONPATH=benches python3 -B tests/buckets/check.py $(BIN)/telegraft $(WITH_FILES)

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

.PHONY: modules
modules: programs ## Write chat.wasm and the other modules to a folder of files to upload
	@$(BIN)/telegraft-modules $(MODULES)
	@echo "The modules are in $(MODULES)."

PACKAGES := $(TARGET_DIR)/package$(FOREIGN:%=-%)
ENGINE ?= $(if $(shell command -v podman),podman,docker)
IMAGE ?= localhost/telegraft:latest
# The Debian release of this computer.
BASE ?= docker.io/library/$(shell . /etc/os-release && echo "$$ID:$$VERSION_CODENAME$$(test $$ID != debian || echo -slim)")

.PHONY: dist
dist: setup-package setup-node shipped ## The files of a release, in target/package: archive, Debian, npm, wheels [ARCH=aarch64] [PGO=1]
	@$(WITH_ZIG) tools/dist/pack $(SHIPPED) $(PACKAGES)

.PHONY: dist-check
dist-check: dist ## Install each of them without Rust, and run the chat and a new project
	@deploy/check/dist $(PACKAGES)

.PHONY: package
package: setup-package shipped ## Only the Debian package, as target/package/telegraft.deb [PGO=1]
	@$(WITH_ZIG) deploy/debian/build $(SHIPPED) $(PACKAGES)

.PHONY: image
image: package ## The container image, from the package: make image [ENGINE=podman] [IMAGE=NAME:TAG] [BASE=IMAGE]
	$(ENGINE) build --file deploy/container/Containerfile --build-arg BASE=$(BASE) --tag $(IMAGE) $(PACKAGES)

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

.PHONY: raft-scripts
raft-scripts: announce ## Run interaction scripts against the consensus core: make raft-scripts SCRIPTS=DIR
	@test -n "$(SCRIPTS)" || { echo "Name the folder of the scripts: make raft-scripts SCRIPTS=DIR" >&2; exit 2; }
	$(CARGO) build --workspace --example raft_scripts
	$(BIN)/examples/raft_scripts $(SCRIPTS)

# Without FIRST, a new seed is drawn and printed. MACHINE: wasm, plain. KEEP: numbers of the faults to keep.
SEEDS ?= 200
MACHINE ?= wasm
SIM = $(BIN)/telegraft-sim
# Optimizes the crates in which long campaigns of this simulator spend their time.
FAST_SIM := $(foreach name,linearizability node ports raft sim,--config profile.dev.package.telegraft-$(name).opt-level=2)

.PHONY: test-steps
test-steps: ## Kill a host before and after each durable step of each command that changes a cluster
	TELEGRAFT_TEST_ALL_STEPS=1 $(MAKE) test IN=cluster ONLY=steps:: ARGS=--profile=campaign

.PHONY: sim
sim: announce ## Run whole nodes through simulated faults: make sim SEEDS=200 [FIRST=SEED] [MACHINE=plain] [FAST=1]
	@$(CARGO) build --workspace --bin telegraft-sim $(AS_FOR_TESTS) $(if $(filter 1,$(FAST)),$(FAST_SIM))
	@$(SIM) run --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST)) --machine $(MACHINE)

# With FAST=1, the hosts of the campaign of faults are the optimized program.
HOSTS = $(if $(filter 1,$(FAST)),optimized)
WITH_HOSTS = $(if $(filter 1,$(FAST)),TELEGRAFT_BIN=$(abspath $(OPTIMIZED)))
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

# The releases, the oldest first. Each has a folder in tests/releases (docs/operating/releases.md).
RELEASES := 21d23c1 021b4586 9eb2c300 e3f8f8e4 b9b6c73f
# PREVIOUS may name a folder with a build of the newest one. Otherwise that is built from git, once.
BUILT_RELEASES := $(CACHE)/releases
BUILT_RELEASE := $(BUILT_RELEASES)/$(lastword $(RELEASES))

.PHONY: upgrade-check
upgrade-check: setup-node setup-venv programs ## Upgrade hosts of the previous release under load, then run its clients: make upgrade-check [PREVIOUS=DIR] [ARGS=--help]
	$(if $(PREVIOUS),,CARGO=$(CARGO) tests/releases/build $(lastword $(RELEASES)) $(BUILT_RELEASE) $(TARGET_DIR))
	tests/releases/upgrade.py $(or $(PREVIOUS),$(BUILT_RELEASE)) $(BIN)/telegraft $(ARGS)

.PHONY: optimized-release
optimized-release: setup ## Build the newest release as `cargo install` does, once, and keep it for comparisons of speed
	AS_RELEASED=1 CARGO=$(CARGO) tests/releases/build $(lastword $(RELEASES)) $(BUILT_RELEASE)-optimized $(TARGET_DIR)
	@echo "Compare with: telegraft bench --own-cluster --host-binary $(BUILT_RELEASE)-optimized/telegraft"

.PHONY: proto-check
proto-check: setup-node ## Fail on a change of the protobuf files that breaks a release (needs Node.js)
	cd console && npm ci --ignore-scripts --no-audit --no-fund
	tests/releases/check-proto console/node_modules/.bin/buf $(RELEASES)

# Seconds for each target. TARGET: one of fuzz/src/bin; without it, all run.
SECONDS ?= 60

.PHONY: fuzz
fuzz: setup ## Feed each decoder of bytes from outside with damaged input: make fuzz SECONDS=60 [TARGET=name]
	@CARGO=$(CARGO) CARGO_TARGET_DIR=$(TARGET_DIR) fuzz/run $(SECONDS) $(TARGET)

PROMETHEUS_DIR ?= $(abspath $(TARGET_DIR))/prometheus

.PHONY: alerts-check
alerts-check: setup-prometheus ## Test the alert rules with promtool, and fire each one by a fault of a real cluster
	PATH="$(PROMETHEUS_DIR)/usr/bin:$$PATH" $(MAKE) test IN=cluster ONLY=monitoring::alerts:: ARGS=--run-ignored=only

.PHONY: audit
audit: setup-advisories setup-audit ## Check Cargo.lock against RustSec's advisories, and the licenses: make audit [DB=DIR, a copy of the database]
	$(CARGO) audit --deny warnings $(if $(DB),--db "$(DB)" --no-fetch)
	$(CARGO) deny --locked check licenses

WITH_FUZZ := --features telegraft-fuzz/targets

.PHONY: lint
lint: fmt-check announce ## Formatting and clippy, also of the fuzz targets; every warning is an error
	$(CARGO) clippy --workspace --all-targets $(WITH_FUZZ) -- -D warnings

.PHONY: lint-docs
lint-docs: announce ## The links in the code's documentation
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --lib --bin demo --bin faults --bin large --bin sim-hosts \
	  $(AS_FOR_TESTS) $(WITH_FUZZ) --no-deps --document-private-items --keep-going

LINTERS := $(TARGET_DIR)/linters

.PHONY: lint-scripts
lint-scripts: setup-node setup-linters ## Ruff and mypy for Python, ESLint and tsc for TypeScript and JavaScript, ShellCheck
	$(LINTERS)/bin/python tools/lint/check.py

.PHONY: lint-workflow
lint-workflow: setup-actionlint ## The hosted workflow, with actionlint
	actionlint .github/workflows/*.yml

MDBOOK ?= mdbook

.PHONY: docs
docs: setup-mdbook ## The manual as a site with search, in target/site [SOURCE_URL=where links to source code lead]
	@tools/site/build.py $(MDBOOK) $(TARGET_DIR)/site
	@echo "Open $(abspath $(TARGET_DIR))/site/index.html in a browser."

.PHONY: reference
reference: ## Write docs/reference from the program's commands, settings and metrics
	UPDATE_GOLDENFILES=1 $(MAKE) test IN=cluster ONLY=::reference::

.PHONY: fmt-check
fmt-check: setup
	$(CARGO) fmt --all --check

.PHONY: fmt
fmt: setup ## Format the code (the only task here that changes it)
	$(CARGO) fmt --all

# Cargo tells two clones' crates apart only by the times of their files, so it could take another clone's program for this one's.
.PHONY: announce
announce: setup
	@if ! test -d $(BIN)/build && ! test -d $(DIST)/release; then \
	  echo "This is the first build in $(TARGET_DIR). It takes many minutes and some gigabytes of disk; later builds reuse it."; \
	elif test "$$(cat $(TARGET_DIR)/clone 2>/dev/null)" != "$(CURDIR)"; then \
	  echo "$(TARGET_DIR) may have the build of another clone, so Telegraft's own crates are compiled again."; \
	  find $(TARGET_DIR)/{debug,release,guests,dist} -path '*/.fingerprint/*' \( -name 'telegraft*' -o -name 'guest-*' \) -prune \
	    -exec rm -r {} + 2>/dev/null || true; \
	fi; \
	mkdir -p $(TARGET_DIR) && echo "$(CURDIR)" >$(TARGET_DIR)/clone

# What the build needs. Each step installs what is missing, or says exactly what to install. For `make release-check`, a
# failure of a task `setup-…` means that this computer cannot run a check.

# The release 9eb2c300 writes these two files. They point cargo to a library in the cache, which may be gone.
.PHONY: setup
setup: setup-rust setup-wasm setup-cxx setup-libclang ## Install what the build needs, or say what to install
	@if grep -qs '^# Written by `make`' .cargo/config.toml; then rm -f .cargo/config.toml .cargo/rustc-wrapper; fi

.PHONY: setup-tests
setup-tests: setup setup-nextest setup-nginx setup-caddy setup-pebble setup-curl
	@if ! type python3 xz >/dev/null 2>&1; then \
	  $(call install,Python or xz,python3 xz-utils,or put them on the PATH.); \
	fi

# Installs a compiled program from conda-forge, and fails if this computer has no client for that.
from_conda = { conda=$$(type -P micromamba || type -P mamba || type -P conda) && mkdir -p $(CACHE)/tools/bin && \
  "$$conda" create --quiet --yes --prefix $(CACHE)/tools/$(1) --override-channels --channel conda-forge $(1) && \
  ln -sf ../$(1)/bin/$(1) $(CACHE)/tools/bin; }

NEXTEST_VERSION := 0.9.143
HAS_NEXTEST = $(CARGO) nextest show-config version >/dev/null 2>&1

# Tries conda-forge's build, then that of its makers, and only then compiles it.
.PHONY: setup-nextest
setup-nextest: setup-rust setup-cxx
	@$(HAS_NEXTEST) || $(call from_conda,cargo-nextest) || true
	@$(HAS_NEXTEST) || { mkdir -p $(CACHE)/tools/bin && curl --silent --show-error --fail --location --proto =https --max-time 120 \
	  "https://get.nexte.st/$(NEXTEST_VERSION)/linux$$(test "$$(uname -m)" != aarch64 || echo -arm)" \
	  | tar -xz -C $(CACHE)/tools/bin cargo-nextest; } || true
	@if ! $(HAS_NEXTEST); then \
	  echo "Compiling cargo-nextest, which runs the tests. That takes minutes."; \
	  $(CARGO) install cargo-nextest --version $(NEXTEST_VERSION) --force --locked --debug --config profile.dev.debug=false --no-default-features \
	    --features default-no-update --root $(CACHE)/tools; \
	fi

.PHONY: setup-venv
setup-venv:
	@if ! python3 -c 'import ensurepip' 2>/dev/null; then \
	  $(call install,Python with venv,python3-venv,or put it on the PATH.); \
	fi

.PHONY: setup-rust
setup-rust:
	@command -v $(CARGO) >/dev/null || { \
	  echo "Rust is missing. Install rustup: https://rustup.rs" >&2; exit 1; }
	@if command -v rustup >/dev/null; then \
	  channel=$$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml); \
	  if ! rustup toolchain list | grep "^$$channel" >/dev/null; then \
	    echo "Installing Rust $$channel, the version in rust-toolchain.toml."; \
	    rustup toolchain install "$$channel" --profile minimal --component clippy --component rustfmt; \
	  fi; \
	  for component in clippy rustfmt; do \
	    rustup component list --installed | grep "^$$component" >/dev/null || rustup component add $$component; \
	  done; \
	fi

.PHONY: setup-wasm
setup-wasm: setup-rust
	@if ! test -d "$$(rustc --print sysroot)/lib/rustlib/$(WASM_TARGET)"; then \
	  if command -v rustup >/dev/null; then \
	    echo "Adding the target $(WASM_TARGET), for which modules are compiled."; \
	    rustup target add $(WASM_TARGET); \
	  else \
	    echo "Rust's target $(WASM_TARGET) is missing, and there is no rustup to add it: install rustup (https://rustup.rs)," >&2; \
	    echo "or your distribution's package of Rust's standard library for $(WASM_TARGET)." >&2; exit 1; \
	  fi; \
	fi

# Runs apt-get as root, with sudo if needed.
APT = $$(test "$$(id -u)" = 0 || echo sudo) env DEBIAN_FRONTEND=noninteractive apt-get

# Installs packages on Debian and Ubuntu; otherwise prints the command. Arguments: what is missing, the packages, what to do instead.
define install
  if command -v apt-get >/dev/null && { test "$$(id -u)" = 0 || command -v sudo >/dev/null; }; then \
    echo "$(1) is missing. Installing $(2)."; \
    $(APT) install -y $(2) || { $(APT) update && $(APT) install -y $(2); }; \
  else \
    echo "$(1) is missing. On Debian and Ubuntu, run as root: apt-get install $(2); $(3)" >&2; exit 1; \
  fi
endef

.PHONY: setup-cxx
setup-cxx:
	@cxx="$${CXX:-c++}"; cc="$${CC:-cc}"; \
	if ! command -v "$${cxx%% *}" >/dev/null || ! command -v "$${cc%% *}" >/dev/null; then \
	  $(call install,A C++ compiler (for RocksDB) or a C compiler (for SQLite),g++ make,or name yours in CXX and CC.); \
	fi

# Where rocksdb's bindings look for it: LIBCLANG_PATH, the loader's cache, the folders of LLVM.
.PHONY: setup-libclang
setup-libclang:
	@found() { \
	  { test -n "$${LIBCLANG_PATH:-}" && { test -f "$$LIBCLANG_PATH" || ls "$$LIBCLANG_PATH"/libclang*.so* "$$LIBCLANG_PATH"/libclang.dylib; }; } \
	  || { PATH=$$PATH:/sbin:/usr/sbin ldconfig -p | grep -E 'libclang(-[0-9.]+)?\.so'; } \
	  || ls /usr/lib/llvm*/lib/libclang*.so* /usr/lib64/libclang*.so* /usr/local/lib/libclang*.so*; \
	}; \
	if ! found >/dev/null 2>&1; then \
	  $(call install,libclang (for the bindings to RocksDB),libclang-dev,or name the folder that holds libclang.so in LIBCLANG_PATH.); \
	fi

.PHONY: setup-etcd
setup-etcd:
	@if ! command -v $(ETCD) >/dev/null; then \
	  $(call install,etcd,etcd-server,or name yours in ETCD.); \
	fi

# Debian's package is only unpacked: installing it would start a service.
.PHONY: setup-prometheus
setup-prometheus:
	@PATH="$(PROMETHEUS_DIR)/usr/bin:$$PATH"; \
	if ! command -v prometheus >/dev/null || ! command -v promtool >/dev/null; then \
	  command -v apt-get >/dev/null || { echo "Put prometheus and promtool on the PATH: https://prometheus.io" >&2; exit 1; }; \
	  echo "Unpacking Prometheus into $(PROMETHEUS_DIR)."; \
	  mkdir -p "$(PROMETHEUS_DIR)"; cd "$(PROMETHEUS_DIR)"; \
	  apt-get download prometheus || { $(APT) update && apt-get download prometheus; }; \
	  if apt-cache show promtool 2>/dev/null | grep '^Package:' >/dev/null; then apt-get download promtool; fi; \
	  for package in *.deb; do dpkg-deb --extract "$$package" .; rm "$$package"; done; \
	fi

# Like Prometheus. The tests look for it in the build folder.
.PHONY: setup-nginx
setup-nginx:
	@if ! command -v nginx >/dev/null && ! test -x "$(TARGET_DIR)/nginx/usr/sbin/nginx"; then \
	  command -v apt-get >/dev/null || { echo "Put nginx on the PATH: https://nginx.org" >&2; exit 1; }; \
	  echo "Unpacking nginx into $(TARGET_DIR)/nginx."; \
	  mkdir -p "$(TARGET_DIR)/nginx"; cd "$(TARGET_DIR)/nginx"; \
	  apt-get download nginx || { $(APT) update && apt-get download nginx; }; \
	  for package in *.deb; do dpkg-deb --extract "$$package" .; rm "$$package"; done; \
	fi

# Like nginx. It is the tests' load balancer.
.PHONY: setup-caddy
setup-caddy:
	@if ! command -v caddy >/dev/null && ! test -x "$(TARGET_DIR)/caddy/usr/bin/caddy"; then \
	  command -v apt-get >/dev/null || { echo "Put caddy on the PATH: https://caddyserver.com" >&2; exit 1; }; \
	  echo "Unpacking caddy into $(TARGET_DIR)/caddy."; \
	  mkdir -p "$(TARGET_DIR)/caddy"; cd "$(TARGET_DIR)/caddy"; \
	  apt-get download caddy || { $(APT) update && apt-get download caddy; }; \
	  for package in *.deb; do dpkg-deb --extract "$$package" .; rm "$$package"; done; \
	fi

# Like nginx. It is the tests' ACME server.
.PHONY: setup-pebble
setup-pebble:
	@if ! command -v pebble-challtestsrv >/dev/null && ! test -x "$(TARGET_DIR)/pebble/usr/bin/pebble"; then \
	  command -v apt-get >/dev/null || { echo "Put pebble on the PATH: https://github.com/letsencrypt/pebble" >&2; exit 1; }; \
	  echo "Unpacking pebble into $(TARGET_DIR)/pebble."; \
	  mkdir -p "$(TARGET_DIR)/pebble"; cd "$(TARGET_DIR)/pebble"; \
	  apt-get download pebble || { $(APT) update && apt-get download pebble; }; \
	  for package in *.deb; do dpkg-deb --extract "$$package" .; rm "$$package"; done; \
	fi

# Like Prometheus, with the libraries that this computer lacks. Only the JIT, which is off, needs LLVM and Z3.
.PHONY: setup-postgres
setup-postgres:
	@if test -z "$(POSTGRES)" && ! test -d "$(UNPACKED_POSTGRES)"; then \
	  command -v apt-get >/dev/null || { echo "Name the folder of PostgreSQL's programs in POSTGRES: https://www.postgresql.org" >&2; exit 1; }; \
	  echo "Unpacking PostgreSQL into $(UNPACKED_POSTGRES)."; \
	  umask 022; mkdir -p "$(UNPACKED_POSTGRES).new"; cd "$(UNPACKED_POSTGRES).new"; \
	  download() { \
	    version=$$(apt-cache depends postgresql | sed -n 's/.*Depends: postgresql-\([0-9][0-9]*\)$$/\1/p') && \
	    missing=$$(apt-get install --simulate --no-install-recommends "postgresql-$$version" \
	      | awk '$$1 == "Inst" && $$2 ~ /^lib/ && $$2 !~ /^lib(llvm|z3|c6|c-)|perl/ { print $$2 }') && \
	    apt-get download "postgresql-$$version" "postgresql-client-$$version" libpq5 $$missing; \
	  }; \
	  download || { $(APT) update; download; }; \
	  for package in *.deb; do dpkg-deb --extract "$$package" .; rm "$$package"; done; \
	  mv "$$PWD" "$$(dirname "$$PWD")/unpacked"; \
	fi

.PHONY: setup-llvm-tools
setup-llvm-tools: setup-rust
	@if ! test -x "$$(rustc --print target-libdir)/../bin/llvm-profdata"; then \
	  command -v rustup >/dev/null || { echo "Rust's component llvm-tools is missing. Install rustup: https://rustup.rs" >&2; exit 1; }; \
	  rustup component add llvm-tools; \
	fi

.PHONY: setup-zig
setup-zig: setup-rust setup-venv
	@test -x $(DIST)/tools/bin/pip || python3 -m venv $(DIST)/tools
	@$(DIST)/tools/bin/pip install --quiet --disable-pip-version-check ziglang==0.15.2 cargo-zigbuild==0.24.1 wheel==0.48.0
	@test -d "$$(rustc --print sysroot)/lib/rustlib/$(ARCH)-unknown-linux-gnu" || rustup target add $(ARCH)-unknown-linux-gnu

.PHONY: setup-macos
setup-macos: setup-rust
	@test -d "$$(rustc --print sysroot)/lib/rustlib/$(MACOS)" || rustup target add $(MACOS)

# The program writes its own man pages and completions, so one for another processor needs an emulator.
.PHONY: setup-package
setup-package:
	@if ! type dpkg-deb readelf $(ARCH)-linux-gnu-strip >/dev/null 2>&1; then \
	  $(call install,dpkg or binutils,binutils binutils-$(subst _,-,$(ARCH))-linux-gnu,the packages are built only there.); \
	fi
	@if test -n "$(FOREIGN)" && ! { command -v qemu-$(ARCH) >/dev/null && test -e /usr/$(ARCH)-linux-gnu/lib/libc.so.6; }; then \
	  $(call install,An emulator,qemu-user libc6-$(if $(filter aarch64,$(ARCH)),arm64,amd64)-cross,or build on $(ARCH).); \
	fi

.PHONY: setup-actionlint
setup-actionlint:
	@command -v actionlint >/dev/null || $(call from_conda,actionlint) || { \
	  echo "actionlint is missing. conda-forge has it." >&2; exit 1; }

.PHONY: setup-seaweed
setup-seaweed:
	@test -x $(WEED) || command -v micromamba >/dev/null || { echo "Install micromamba, or name SeaweedFS 4.18 with WEED=FILE" >&2; exit 1; }
	@test -x $(WEED) || micromamba create --yes --prefix $(abspath $(TARGET_DIR))/seaweed --override-channels -c conda-forge seaweedfs=4.18

.PHONY: setup-root
setup-root:
	@test "$$(id -u)" = 0 && unshare --mount --net true || { echo "This needs root, with the right to create namespaces." >&2; exit 1; }

.PHONY: setup-package-check
setup-package-check: setup-root
	@if ! type debootstrap systemd-nspawn ip lintian zsh fish >/dev/null 2>&1; then \
	  $(call install,A tool for the check of the package,--no-install-recommends debootstrap systemd-container iproute2 lintian zsh fish,and run the check as root.); \
	fi

CONTAINER_TOOLS := debootstrap iproute2 iptables buildah podman crun netavark aardvark-dns docker-compose

.PHONY: setup-image-check
setup-image-check: setup-root
	@if ! dpkg --status $(CONTAINER_TOOLS) >/dev/null 2>&1; then \
	  $(call install,A tool for the check of the image,--no-install-recommends $(CONTAINER_TOOLS),and run the check as root.); \
	fi

.PHONY: setup-chart-check
setup-chart-check: setup-image-check
	@type helm kubectl kube-apiserver kube-controller-manager etcd curl openssl python3 >/dev/null || { \
	  echo "Helm, Kubernetes or etcd is missing. conda-forge has kubernetes-helm, kubernetes-client, kubernetes-server and etcd." >&2; exit 1; }

.PHONY: setup-node
setup-node:
	@is_recent() { printf '%s\n' 20.19 "$${1#v}" | sort --version-sort --check=quiet; }; \
	if ! command -v npm >/dev/null && is_recent "$$(apt-cache policy nodejs 2>/dev/null | sed -n 's/^ *Candidate: \([0-9]\)/\1/p')"; then \
	  $(call install,Node.js,--no-install-recommends nodejs npm,or see https://nodejs.org.); \
	fi; \
	command -v npm >/dev/null && is_recent "$$(node --version)" || { \
	  echo "Node.js 20.19 or later with npm is missing. Install it: https://nodejs.org" >&2; exit 1; }

.PHONY: setup-curl
setup-curl:
	@if ! command -v curl >/dev/null; then \
	  $(call install,curl,curl,or put it on the PATH.); \
	fi

.PHONY: setup-manual
setup-manual: setup-node setup-curl
	@if ! type openssl sqlite3 >/dev/null 2>&1; then \
	  $(call install,A tool that the manual uses,openssl sqlite3,or put them on the PATH.); \
	fi

.PHONY: setup-web
setup-web: setup-node setup-curl
	@if ! command -v $(CHROMIUM) >/dev/null; then \
	  $(call install,Chromium,chromium,or name your browser in CHROMIUM.); \
	fi

.PHONY: setup-linters
setup-linters: setup-venv
	@test -x $(LINTERS)/bin/pip || python3 -m venv $(LINTERS)
	@$(LINTERS)/bin/pip install --quiet --disable-pip-version-check ruff==0.17.8 mypy==2.5.0
	@if ! command -v shellcheck >/dev/null; then \
	  $(call install,ShellCheck,shellcheck,or see https://www.shellcheck.net.); \
	fi

.PHONY: setup-mdbook
setup-mdbook:
	@command -v $(MDBOOK) >/dev/null || $(call from_conda,mdbook) || true
	@if ! command -v $(MDBOOK) >/dev/null; then \
	  echo "Installing mdBook. That takes minutes; conda-forge has it compiled."; \
	  $(CARGO) install mdbook --version 0.5.2 --locked --debug --no-default-features --features search --root $(CACHE)/tools; \
	fi

.PHONY: setup-advisories
setup-advisories:
	@test -n "$(DB)" || git ls-remote https://github.com/RustSec/advisory-db HEAD >/dev/null 2>&1 || { \
	  echo "RustSec's advisories cannot be reached. Name a copy of them in DB." >&2; exit 1; }

.PHONY: setup-audit
setup-audit: setup-rust
	@for tool in audit deny; do \
	  if ! $(CARGO) $$tool --version >/dev/null 2>&1 && ! $(call from_conda,cargo-$$tool); then \
	    echo "Installing cargo-$$tool. That takes minutes; conda-forge has it compiled."; \
	    $(CARGO) install cargo-$$tool --locked --debug --root $(CACHE)/tools; \
	  fi; \
	done
