# Everything that builds, runs and checks weft. `make` alone prints the targets.
#
# Each target installs what it needs and is missing, so that a fresh clone on a fresh machine is one command away from the result;
# where everything is there, that costs a fraction of a second.

TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
MINUTES := 20
PORT := 6380
# The benchmark of `make bench`.
NAME := compare
# What cargo gets for the integration tests of both levels, with a quick weft. .ci/run has another value.
export OPTIMIZED ?= --features=all-tests --config=tests/optimized.toml
# The main server of `make test-all`: redis7, redis8 or valkey.
SERVER := redis8
# Debian has no package of ruff. If the machine lacks it, it is installed beside the build.
RUFF := $(or $(shell command -v ruff),$(TARGET_DIR)/ruff/bin/ruff)
SCRIPTS := .ci/run benches/run.sh $(wildcard deploy/*.sh deploy/compose/*.sh deploy/helm/*.sh deploy/helm/weft/files/*.sh deploy/package/*.sh deploy/package/debian/* tests/*.sh tests/applications/*.sh tests/compose/*.sh tests/redis_suite/*.sh tests/server/*/*.sh fuzz/*.sh)
VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
# Finds the programs that tests/tools.sh installs.
WITH_TOOLS = PATH="$(CURDIR)/tests/.venv/bin:$$PATH"

.DEFAULT_GOAL := help
.PHONY: help run test test-all check-platforms test-build test-compose test-console redis-suite applications versions versions-previous model soak bench sweep scale cost fuzz dist image test-dist lua lint clean
.PHONY: manifests test-chart dist-image checksums draft-release toolchain lint-workflows previous-release compare-release

##@ First steps

help: ## Print this list
	@awk -F ': ## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } /^[a-z-]*: ## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# A build without optimisation, TLS, the outbox and `weft replay` takes a fraction of the time that a release takes. The same with a release:
#   cargo build --release && target/release/weft dev --shards 3 --listen 127.0.0.1:6380 --demo
run: ## Start three shards and weft in front of them, show a transfer across shards, serve on PORT=6380 until Ctrl-C
	@deploy/need.sh cargo cc server
	cargo build --profile demo --package weft --bin weft --no-default-features
	@exec $(TARGET_DIR)/demo/weft dev --shards 3 --listen 127.0.0.1:$(PORT) --demo

test: ## Run the tests that need only one server; ARGS='name -- --nocapture' goes to cargo test, and finds any test
	@deploy/need.sh cargo cc server
	@tests/run.sh $(if $(ARGS),some $(ARGS),first)

clean: ## Remove what was built and the tests' packages of Python and Node
	cargo clean
	rm -rf tests/.venv tests/libraries/clients/node/node_modules

##@ More tests

test-all: export WEFT_REDIS_SERVER = $(CURDIR)/tests/.venv/bin/$(SERVER)-server
test-all: ## Run every test, on Linux; SERVER=redis7, redis8 or valkey is the main server; ARGS='name…' narrows the integration tests
	$(if $(filter redis7 redis8 valkey,$(SERVER)),,$(error SERVER must be redis7, redis8 or valkey))
	$(if $(filter Linux,$(shell uname)),,$(error make test-all needs Linux))
	@deploy/need.sh cargo cc redis-server redis-cli
	@tests/setup.sh --all
	@$(if $(ARGS),cargo test $(OPTIMIZED) --test main -- $(ARGS),tests/run.sh all)

test-build: ## Build and install what `make test` and `make test-all` need, and run nothing
	@deploy/need.sh cargo cc redis-server redis-cli
	@tests/setup.sh --all
	cargo test --no-run
	cargo test $(OPTIMIZED) --no-run --test bench_code --test main

check-platforms: ## Type-check the program and the tests of `make test` for macOS; needs rustup
	@tests/platforms.sh $(TARGET_DIR)/platforms

# The tests expect the replies of the main server from the containers, which run Redis 7.0.
test-compose: export WEFT_REDIS_SERVER = $(CURDIR)/tests/.venv/bin/redis7-server
test-compose: export RUST_TEST_THREADS ?= 4
test-compose: ## Run tests against the cluster of docker-compose.yml; BINARY=target/debug/weft puts that build in the image
	@deploy/need.sh cargo cc redis-cli
	@tests/compose/run.sh $(BINARY)

test-console: ## Use the console in Chromium; leaves screenshots in target/tmp/console
	@deploy/need.sh cargo cc redis-server python3 openssl chromium chromedriver
	cargo test $(OPTIMIZED) --test main admin::browser -- --ignored --test-threads 2

redis-suite: ## Run the test suites of Redis, Valkey and redis-py through weft; ARGS='--of redis-8 --static --only sort' narrows it
	@deploy/need.sh cargo cc redis-server redis-cli python3 tclsh
	@tests/setup.sh --servers
	@tests/redis_suite/fetch.sh $(TARGET_DIR)/redis-suite
	cargo build
	@tests/redis_suite/run.py --weft $(TARGET_DIR)/debug/weft --suite $(TARGET_DIR)/redis-suite $(ARGS)

applications: ## Run queues, caches and locks of five languages through two wefts; ARGS='--static --only bull' narrows it, ARGS=--replay replays them
	@deploy/need.sh cargo cc redis-server redis-cli
	@tests/applications/setup.sh $(TARGET_DIR)/applications
	cargo build
	@tests/applications/run.py --weft $(TARGET_DIR)/debug/weft --packages $(TARGET_DIR)/applications $(ARGS)

##@ Tests with earlier releases

# The only release that this weft serves side by side with: 0.7.0.
PREVIOUS_RELEASE = 1e62c2c7

# Runs the tests that have one of the words $(2) in their names, and none of $(3), with the release of commit $(1).
with_release = WEFT_EARLIER=$$(tests/earlier.sh $(TARGET_DIR)/earlier $(1)) && export WEFT_EARLIER && \
	cargo test $(OPTIMIZED) --test main -- $(2) --ignored --test-threads 4 $(addprefix --skip=,$(3)) $(ARGS)

previous-release:
	@tests/earlier.sh $(TARGET_DIR)/earlier $(PREVIOUS_RELEASE)

versions-previous: ## Run this weft beside the previous release, and on what that has stored
	@deploy/need.sh cargo cc redis-server redis-cli git
	@tests/setup.sh $(OPTIMIZED) --test main versions -- --ignored
	$(call with_release,$(PREVIOUS_RELEASE),versions,third_release)

versions: ## The same, and then on what each older release has stored
	@$(MAKE) versions-previous
	$(call with_release,1f53ebab,versions::stored,third_release)
	$(call with_release,62d93ec9,versions::stored,third_release)
	$(call with_release,44af3390,versions::stored,third_release)
	$(call with_release,c371515c,versions::stored,third_release)
	$(call with_release,4ca4851,versions::stored,)
	$(call with_release,b484f93,versions::stored early_releases,third_release recent_releases)
	$(call with_release,f361f85,versions::stored early_releases,third_release recent_releases later_releases)

compare-release: ## Compare what each kind of request costs with the previous release and with this weft; KIND=BLPOP narrows it
	@deploy/need.sh cargo cc redis-server redis-cli git
	WEFT_EARLIER=$${WEFT_EARLIER:-$$(tests/earlier.sh $(TARGET_DIR)/earlier $(PREVIOUS_RELEASE))} && export WEFT_EARLIER && \
	WEFT_KIND='$(KIND)' cargo test $(OPTIMIZED) --test main -- swarm::orders::release --ignored --nocapture

##@ Long searches for bugs

model: ## Explore the larger worlds of the models of the commit protocol and the switch; prints how many states each has
	@deploy/need.sh cargo cc
	cargo test $(OPTIMIZED) --test models -- --ignored --nocapture --test-threads 1

soak: ## Run new seeds of the swarm for MINUTES=n, WORLDS=1 at a time; SEED=n is the first, GO_ON=1 lists all findings
	@deploy/need.sh cargo cc redis-server redis-cli git
	@tests/setup.sh --servers
	WEFT_EARLIER=$${WEFT_EARLIER:-$$(tests/earlier.sh $(TARGET_DIR)/earlier $(PREVIOUS_RELEASE))} && export WEFT_EARLIER && \
	WEFT_MINUTES=$(MINUTES) WEFT_WORLDS=$(WORLDS) WEFT_SEED=$(SEED) WEFT_GO_ON=$(GO_ON) \
	cargo test $(OPTIMIZED) --test main -- --exact swarm::soak --ignored --nocapture

fuzz: ## Feed random bytes to what reads from clients, shards and files, each for SECONDS=60; ARGS='replies' narrows it
	@deploy/need.sh cargo cc
	@fuzz/run.sh $(or $(SECONDS),60) $(ARGS)

##@ Benchmarks

bench: ## Compare weft with direct Redis, twemproxy and Envoy, or run the benchmark NAME; NAME=list describes them all
	@benches/run.sh $(TARGET_DIR) $(NAME) $(ARGS)

sweep: ## That comparison from 1 to 1,000 clients, and so on for pipelines, values, shards, commands; ARGS='--only clients' narrows it
	@deploy/need.sh cargo cc redis-server redis-cli nutcracker python3 python3-venv
	cargo bench -p weft --bench compare -- sweep $(ARGS)

scale: ## Time and memory of large commands, long pipelines and many waiting clients beside a plain server's; ARGS='--only mset' narrows it
	@deploy/need.sh cargo cc redis-server redis-cli
	cargo bench -p weft --bench compare -- scale $(ARGS)

cost: ## Count what each operation costs weft and the shards, and hold that against the record; ARGS=--record records them
	@deploy/need.sh cargo cc redis-server redis-cli valgrind
	cargo bench -p weft --profile cost --bench compare -- cost $(ARGS)

##@ Packages and releases

dist: ## Build a Debian package and an archive in target/dist; BINARY=target/debug/weft packs another build
	@deploy/need.sh cargo cc
	$(if $(BINARY),,cargo build --profile best --locked --bin weft)
	@deploy/package/build.sh $(or $(BINARY),$(TARGET_DIR)/best/weft) $(TARGET_DIR)/dist

image: ## Build the container image weft; BINARY=target/debug/weft packs another build
	@deploy/package/image.sh weft $(BINARY)

test-dist: ## Install what `make dist` has built in scratch roots, and run it
	@deploy/need.sh redis-server redis-cli
	@deploy/package/test.sh $(TARGET_DIR)/dist

dist-image: ## Build the image, and save it in target/dist for `docker load`
	@deploy/package/image.sh weft:$(VERSION) $(BINARY)
	@mkdir -p $(TARGET_DIR)/dist
	file=$(TARGET_DIR)/dist/weft-$(VERSION)-image-$$(docker image inspect --format '{{.Architecture}}' weft:$(VERSION)).tar && \
	docker save --output "$$file" weft:$(VERSION) && gzip --force "$$file"

checksums: ## Write target/dist/SHA256SUMS for the files of this version
	cd $(TARGET_DIR)/dist && sha256sum weft[-_]$(VERSION)[-_]* >SHA256SUMS

draft-release: ## Attach those files to a draft release on GitHub; TAG must be this version with a v before it
	@[ "$$TAG" = v$(VERSION) ] || { echo "TAG is not v$(VERSION), the version in Cargo.toml" >&2; exit 1; }
	gh release create v$(VERSION) --draft --verify-tag --notes 'See CHANGELOG.md.' $(TARGET_DIR)/dist/weft[-_]$(VERSION)[-_]* $(TARGET_DIR)/dist/SHA256SUMS

manifests: ## Generate deploy/kubernetes from the Helm chart
	@tests/tools.sh helm
	@$(WITH_TOOLS) deploy/helm/manifests.sh deploy/kubernetes

test-chart: ## Apply the chart to a temporary Kubernetes API server; CRDS=folder adds the CRDs of the Prometheus Operator
	@deploy/need.sh python3 openssl
	@tests/tools.sh helm kubectl kube-apiserver etcd
	@$(WITH_TOOLS) tests/server/kubernetes/apply.sh $(CRDS)

##@ Checks of the source

toolchain: ## Add clippy and rustfmt to a minimal Rust toolchain
	rustup component add clippy rustfmt

lint-workflows: ## Check the GitHub workflows with actionlint
	@tests/tools.sh actionlint
	@$(WITH_TOOLS) actionlint

lua: ## Write each script as a shard gets it to target/lua; the names have the digests
	@deploy/need.sh cargo cc
	rm -rf $(TARGET_DIR)/lua
	cargo run --example lua $(TARGET_DIR)/lua

lint: ## Check formatting, clippy, the documentation's links, the shell and Lua scripts, the Python programs, the console and the outbox's adapters
	@deploy/need.sh cargo cc shellcheck luacheck node npm ruby
	cargo fmt --all --check
	cargo clippy --all-targets --features all-tests -- --deny warnings
	RUSTDOCFLAGS='--deny warnings' cargo doc --no-deps --document-private-items
	shellcheck $(SCRIPTS)
	luacheck --quiet crates/txn/src/protocol/lua crates/txn/src/chain crates/txn/src/keyspace crates/copies/src/copy/page.lua crates/copies/src/notes.lua crates/proxy/src/execute crates/proxy/src/tracking $(addprefix crates/scripts/src/sandbox/lua/,sandbox.lua acl lib scope)
	@$(MAKE) --silent $(RUFF) $(TARGET_DIR)/mypy/bin/mypy $(TARGET_DIR)/tsc/package-lock.json
	$(RUFF) check
	MYPYPATH=tests/support:tests/applications:benches/advise $(TARGET_DIR)/mypy/bin/mypy --strict --allow-untyped-calls --follow-imports silent --cache-dir $(TARGET_DIR)/mypy/cache benches/advise benches/migrate benches/outbox benches/queues benches/replay benches/scripts examples tests/applications/replayed.py
	@# A module finds packages only in the folders above its own file.
	cp examples/outbox/bullmq_outbox.mjs $(TARGET_DIR)/tsc
	cd $(TARGET_DIR)/tsc && npx tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --module nodenext --types node bullmq_outbox.mjs
	$(TARGET_DIR)/tsc/node_modules/.bin/tsc --noEmit --allowJs --checkJs --strict --noUnusedLocals --noUnusedParameters --module preserve --target esnext crates/proxy/src/server/admin/console/main.js
	ruby -wc examples/outbox/sidekiq_outbox.rb
	@$(MAKE) --silent lua
	@# A linked function stands inside its caller, so its lines are longer, and its names may shadow the caller's.
	luacheck --quiet --no-max-line-length --no-redefined $(TARGET_DIR)/lua

$(TARGET_DIR)/tsc/package-lock.json: tests/libraries/clients/node/package-lock.json
	@echo installing tsc
	mkdir -p $(@D)
	cp $(<D)/package.json $< $(@D)
	npm ci --prefix $(@D) --ignore-scripts --no-audit --no-fund --loglevel error || { rm $@; exit 1; }

$(TARGET_DIR)/mypy/bin/mypy:
	@deploy/need.sh python3 python3-venv
	@echo installing mypy
	python3 -m venv --clear $(TARGET_DIR)/mypy
	$(TARGET_DIR)/mypy/bin/pip install --quiet --disable-pip-version-check --constraint tests/requirements.txt mypy redis celery-types django-stubs

$(TARGET_DIR)/ruff/bin/ruff:
	@deploy/need.sh python3 python3-venv
	@echo installing ruff
	python3 -m venv --clear $(TARGET_DIR)/ruff
	$(TARGET_DIR)/ruff/bin/pip install --quiet --disable-pip-version-check ruff
