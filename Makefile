# CLUSTER selects the Kubernetes: local (runs on this machine, needs root), kind, or current (your own). The default is
# local. The demo prefers kind where kind and Docker are installed, because it needn't be built first.
ifeq ($(origin CLUSTER), undefined)
CLUSTER := local
demo demo-down: CLUSTER = $(shell command -v kind >/dev/null && docker info >/dev/null 2>&1 && echo kind || echo local)
endif
export CLUSTER REGISTRY VERSION
# Overrides `target-dir` in a user's cargo configuration, where no script would find the programs. CARGO_TARGET_DIR wins.
export CARGO_BUILD_TARGET_DIR := target

CI_PROFILE := --profile ci
# Always the whole workspace. For a single package cargo would choose other features of libraries, and build them twice.
BUILD := scripts/cargo build $(CI_PROFILE) --workspace --bins
STATIC_BUILDS = "$${CARGO_TARGET_DIR:-target}"/$(shell . scripts/static-build.sh && echo "$$CARGO_BUILD_TARGET")
BIN = $(STATIC_BUILDS)/ci
RELEASE = $(STATIC_BUILDS)/release
LANGUAGES := go python3-venv javac=default-jdk-headless mvn=maven npm php=php-cli ruby
# Debian's packages that are no programs, each with the folder by which it is recognised. A machine may have a language
# without them.
CLIENTS := /usr/share/doc/php-redis=php-redis /usr/share/doc/ruby-redis=ruby-redis
FRAMEWORKS := $(CLIENTS) /usr/share/doc/ruby-activesupport=ruby-activesupport \
	$(foreach part,cache redis session,/usr/share/doc/php-illuminate-$(part)=php-illuminate-$(part)) \
	$(foreach part,cache lock rate-limiter http-foundation,/usr/share/doc/php-symfony-$(part)=php-symfony-$(part))
MAIN_SUITE := no_history_violates_an_invariant
CRD := crds/cache.mizuya.dev_cacheclusters.yaml

##@ Every day
.PHONY: help demo demo-down test test-e2e build fmt lint generate

help: ## List all targets.
	@awk -F ':.*## ' '/^##@/ { print "\n" substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  %-19s %s\n", $$1, $$2 }' Makefile

demo: cluster-tools ## Install Mizuya in a Kubernetes cluster, create a cache, and scale it under load.
	@# For the quickstart. Only the local cluster runs as root, and installs packages anyway.
	@.ci/tools $(if $(filter local,$(CLUSTER)),redis-cli=redis-tools)
	@scripts/demo

demo-down: ## Delete the Kubernetes cluster of the demo. With CLUSTER=current, delete only what the demo created.
	@scripts/cargo build --quiet $(CI_PROFILE) --workspace --bin demo --bin local-kubernetes
	@if [ "$(CLUSTER)" = current ]; then $(BIN)/demo remove; else $(BIN)/local-kubernetes down; fi

test: ## Run all tests that need neither root nor Kubernetes. FILTER=part of a name, ONLY=stage.
	@.ci/test

test-e2e: cluster-tools ## Run the tests that need root or Kubernetes. SLICE=n or all, FILTER=part of a name, ONLY=stage.
	@.ci/test-e2e

build: ## Build every program.
	@.ci/tools
	@$(BUILD)

fmt: ## Format the code.
	@.ci/tools rustfmt
	@cargo fmt --all

lint: ## Check formatting, clippy, the API documentation, new files in other languages, and compatibility with the last release.
	@.ci/tools rustfmt clippy git python3
	@cargo fmt --all --check
	@scripts/cargo clippy $(CI_PROFILE) --workspace --all-targets -- --deny warnings
	@# `--all-targets` leaves these out, because they need a cluster.
	@scripts/cargo clippy $(CI_PROFILE) --workspace --test scenarios --test disruptions --test release --test gitops --test monitoring --test clients --test frameworks --test apps --test loads --test update --test linearizability -- --deny warnings
	@scripts/check-api-docs
	@scripts/lint-new-files
	@scripts/compatibility

generate: build ## Regenerate the CRD, the manifests, the Helm chart and the reference pages from the code.
	@$(BIN)/mizuya-operator crd > $(CRD).new && mv $(CRD).new $(CRD)
	@$(BIN)/mizuya-operator manifests > manifests/install.yaml.new && mv manifests/install.yaml.new manifests/install.yaml
	@$(BIN)/mizuya-operator manifests --without-crd > manifests/install/operator.yaml.new && \
		mv manifests/install/operator.yaml.new manifests/install/operator.yaml
	@$(BIN)/mizuya-operator monitoring > manifests/monitoring.yaml.new && mv manifests/monitoring.yaml.new manifests/monitoring.yaml
	@$(BIN)/mizuya-operator alert-table docs/alerts.md
	@$(BIN)/mizuya-operator chart operator/chart
	@$(BIN)/mizuya-operator reference > docs/reference.md.new && mv docs/reference.md.new docs/reference.md
	@GENERATE=1 scripts/cargo test --quiet $(CI_PROFILE) --workspace --test command_reference >/dev/null

##@ Kubernetes for development
.PHONY: cluster-tools cluster-up cluster-down kubeconfig images install install-measured

# Reports what is missing before the build, which takes minutes. The local cluster installs its own packages.
cluster-tools:
	@[ "$(CLUSTER)" != local ] || [ "$$(id -u)" = 0 ] || \
		{ echo "the local cluster needs root: run .ci/as-root make $(MAKECMDGOALS), or install kind and Docker and set CLUSTER=kind" >&2; exit 1; }
	@case "$(CLUSTER)" in local) .ci/tools go ;; kind) .ci/tools kind kubectl ;; current) .ci/tools kubectl ;; esac

cluster-up: cluster-tools build ## Start the Kubernetes cluster. CLUSTER=local (needs root), kind or current.
	@$(BIN)/local-kubernetes up

cluster-down: build ## Delete the Kubernetes cluster, unless CLUSTER=current.
	@$(BIN)/local-kubernetes down

kubeconfig: build ## Print the path of the cluster's kubeconfig.
	@$(BIN)/local-kubernetes kubeconfig

images: cluster-up ## Build the images of the node and the operator, and load them into the cluster. With CLUSTER=current, they are release builds.
ifeq ($(CLUSTER), current)
	@scripts/cargo build --release --package mizuya-node --package mizuya-operator --bins
	@$(BIN)/local-kubernetes build-images --load --binaries $(RELEASE)
else
	@$(BIN)/local-kubernetes build-images --load
endif

install: images ## Build and install the operator of this source tree.
	@$(BIN)/demo install

# For targets whose figures are published. With CLUSTER=current, the image has a release build already.
install-measured: install
ifneq ($(CLUSTER), current)
	@$(BUILD_MEASURED_NODE)
	@$(LOAD_MEASURED_NODE)
endif

##@ More demos
.PHONY: demo-db demo-autoscale

demo-db: install-measured ## Show what rules do for a slow PostgreSQL when popular keys expire. SCENARIO=changes compares no cache, rules, invalidation, FETCH and loads while rows change. SECONDS=n (20), CHANGES=n a second (50), STALE=time (1m), OUTAGE=n (15), ONLY=part of a name, PLOT=FILE.svg, PROFILE=ci (skips the release build of the node).
	@.ci/tools initdb=postgresql
	@$(BIN)/demo-db --scenario $(or $(SCENARIO),expiry) --seconds $(or $(SECONDS),20) --changes $(or $(CHANGES),50) --serve-stale $(or $(STALE),1m) --outage $(or $(OUTAGE),15) $(if $(ONLY),--only "$(ONLY)") $(if $(PLOT),--plot "$(PLOT)")

demo-autoscale: $(if $(PLOT),install-measured,install) ## Show a cache that sizes itself while its working set doubles and halves. PLOT=FILE.svg.
	@$(BIN)/demo-autoscale $(if $(PLOT),--plot "$(PLOT)")

##@ Long suites without Kubernetes
.PHONY: test-install sim sim-operator sim-porcupine sim-mutants linearizability fuzz sanitize miri http-cache-tests newest-postgresql oldest-kubernetes

# Unlike `make test`, these targets play histories that no earlier run has played. Each suite prints its seeds.
sim sim-operator sim-porcupine: export FIRST ?= $(shell date +%s)000

sim: ## Simulate random cluster histories. HISTORIES=n (10000), FIRST=seed (a new one), ONLY=part of a suite's name; SEED=n replays one with a trace; KEY=k limits the trace to one key.
	@HISTORIES=$(or $(HISTORIES),10000) scripts/cargo test $(CI_PROFILE) --workspace --test simulation -- --nocapture --test-threads=1 $(or $(ONLY),$(if $(SEED),$(MAIN_SUITE),no_history_))

sim-operator: ## Simulate random histories of the operator. HISTORIES=n (100), FIRST=seed (a new one).
	@echo "FIRST=$$FIRST"; OPERATOR_HISTORIES=$(or $(HISTORIES),100) scripts/cargo test $(CI_PROFILE) --workspace --test logic simulation::

sim-porcupine: ## Check simulated histories for linearizability with Porcupine. HISTORIES=n (3000), FIRST=seed (a new one).
	@.ci/tools go
	@rm -f target/histories.jsonl
	@HISTORIES=$(or $(HISTORIES),3000) MIZUYA_RECORD=$(CURDIR)/target/histories.jsonl $(MAKE) --no-print-directory sim ONLY=$(MAIN_SUITE)
	@cd node/simulation/porcupine && go run . < $(CURDIR)/target/histories.jsonl

linearizability: build ## Check histories of real nodes and of Redis with Porcupine, at each level of isolation, under pauses, restarts and closed sockets. ONLY=part of a name.
	@.ci/tools go redis-server
	@scripts/cargo test $(CI_PROFILE) --workspace --test linearizability -- --nocapture --test-threads=1 $(ONLY)

sim-mutants: ## Check that the simulation finds deliberate bugs in the logic. ONLY=part,part selects bugs by name.
	@# In a target folder of its own, because the dependencies are built with the same flags. Without the code's own
	@# assertions: a test's own checks must find each bug. The unit tests are short, so they are not optimised.
	@export HISTORIES=$(or $(HISTORIES),10000) RUSTFLAGS="--cfg mutants -C debug-assertions=off" CARGO_TARGET_DIR="$${CARGO_TARGET_DIR:-target}/mutants"; \
		built=$$(scripts/cargo test --quiet $(CI_PROFILE) --package mizuya-cluster --lib --no-run \
			--config profile.ci.package.mizuya-cluster.opt-level=0 --message-format json-render-diagnostics) && \
		UNIT_TESTS=$$(printf '%s\n' "$$built" | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p') \
		scripts/cargo test --quiet $(CI_PROFILE) --package mizuya-simulation --test simulation -- --nocapture mutants::

fuzz: ## Fuzz the parsers of untrusted input, each for MINUTES (1). ONLY=part of a name.
	@scripts/fuzz

sanitize: ## Run the unit tests of crates with unsafe code under AddressSanitizer. Fails if they miss an unsafe block.
	@scripts/sanitize

miri: ## Run the tests of the store's unsafe code under Miri. Installs a nightly Rust. ONLY=part of a name selects other tests.
	@cargo +nightly miri --version >/dev/null 2>&1 || \
		rustup toolchain install nightly --profile minimal --component miri,rust-src --no-self-update
	@MIRIFLAGS=-Zmiri-disable-isolation PROPTEST_CASES=3 cargo +nightly miri test --locked --package mizuya-store --lib -- \
		$(or $(ONLY),entries::entry:: entries::defrag::)

http-cache-tests: build ## Run the public conformance suite for HTTP caches, and compare the results with docs/http.md.
	@.ci/tools npm
	@npm install --silent --ignore-scripts --prefix target/http-cache-tests http-cache-tests@0.4.5
	@node scripts/http-cache-tests.mjs $(BIN)/mizuya-node target/http-cache-tests/node_modules/http-cache-tests

newest-postgresql: ## Run the tests with PostgreSQL against the newest version of conda-forge. Needs micromamba.
	@# Not in the home directory, because root runs the server as the user postgres.
	@prefix=$$(mktemp -d) && trap 'rm -rf "$$prefix"' EXIT && chmod 755 "$$prefix" && \
		micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$$prefix/env" postgresql && \
		mkdir "$$prefix/bin" && ln -s "$$prefix"/env/bin/postgres "$$prefix"/env/bin/initdb "$$prefix"/env/bin/pg_* "$$prefix/bin" && \
		"$$prefix/bin/postgres" --version && PATH="$$prefix/bin:$$PATH" FILTER="database:: loads::" .ci/test

test-install: ## Install the node and the plugin of the last commit with `cargo install --git`, as documented, and use them.
	@.ci/tools git
	@scripts/cargo test $(CI_PROFILE) --workspace --test release -- --nocapture cargo_install

oldest-kubernetes: ## Validate the CRD with the API server's code of the oldest supported Kubernetes.
	@.ci/tools go
	@cd tools/kubernetes/oldest-api && go run . < $(CURDIR)/$(CRD)

##@ Long suites on Kubernetes
.PHONY: clients frameworks apps loads chaos attack monitoring gitops keda update kind-check

clients: install ## Test clients of several languages: failed commands in a rolling restart, subscribers and client-side caches that reconnect, changes of their password and certificate, the documented functions for FETCH, and Olric's Go client. VIEW=single or cluster (single).
	@.ci/tools $(LANGUAGES) $(CLIENTS)
	@scripts/cargo test $(CI_PROFILE) --workspace --test clients -- --nocapture

frameworks: install ## Test the caches, sessions, locks and rate limits of real frameworks, also while pods are replaced. ONLY=parts of names, with commas; ISOLATION=level (auto); COMPRESS=1; VIEW=single or cluster (single).
	@.ci/tools $(LANGUAGES) $(FRAMEWORKS) redis-cli=redis-tools
	@scripts/cargo test $(CI_PROFILE) --workspace --test frameworks -- --nocapture

apps: install ## Test unmodified applications with a password and TLS: a migration from Redis, a rolling restart, and a migration back. ONLY=parts of names, with commas. Needs micromamba.
	@.ci/tools go python3-venv git redis-server
	@scripts/with-tools gitea oauth2-proxy traefik sccache -- scripts/cargo test $(CI_PROFILE) --workspace --test apps -- --nocapture

loads: install ## Test that spec.postgres.loads respects maxAge and its connection limit during faults. CHANGES=n a second (1000), READERS=n (200), NODES=n (9), MAX_AGE=seconds (1; 0 for none), PHASE=seconds (20), ONLY=part of a fault's name.
	@.ci/tools initdb=postgresql
	@scripts/cargo test $(CI_PROFILE) --workspace --test loads -- --nocapture

chaos: install ## Inject faults into a cache for MINUTES (10) and check its data. SEED=n repeats a run, and compresses if it is odd; ONLY=part of a fault's name.
	@$(BIN)/chaos --minutes $(or $(MINUTES),10) $(if $(SEED),--seed $(SEED)) $(if $(ONLY),--only "$(ONLY)")

attack: install ## Attack a cache with hostile clients, and verify its data. MEMORY=limit of the pods (256Mi), ONLY="part of a name|another", SEED=first seed of the random attack, SEEDS=their number.
	@ulimit -n 20000; $(BIN)/attack --memory $(or $(MEMORY),256Mi) $(if $(ONLY),--only "$(ONLY)") \
		$(if $(SEED),--seed $(SEED)) $(if $(SEEDS),--seeds $(SEEDS))

monitoring: install ## Test alerts and dashboard with Prometheus, the status page with Chromium, and redis_exporter. ONLY=part of a name; PICTURES=1 takes the screenshots, of a release build.
	@.ci/tools go openssl prometheus curl initdb=postgresql chromium chromedriver=chromium-driver $(if $(PICTURES),pngquant /usr/share/doc/fonts-inter=fonts-inter)
	@$(if $(PICTURES),$(BUILD_MEASURED_NODE))
	@$(if $(PICTURES),MIZUYA_TEST_NODE="$$(realpath $(MEASURED_NODE))") scripts/cargo test $(CI_PROFILE) --workspace --test monitoring -- --test-threads=1 --nocapture $(ONLY)

gitops: install ## Test deployment with Flux, and the health checks for Flux and Argo CD. Builds Flux first.
	@.ci/tools go python3
	@scripts/cargo test $(CI_PROFILE) --workspace --test gitops -- --test-threads=1 --nocapture --skip keda

keda: install ## Test that KEDA scales a cache to its recommended size. Builds KEDA first.
	@.ci/tools go prometheus
	@scripts/cargo test $(CI_PROFILE) --workspace --test gitops -- --nocapture keda

update: images ## Test compatibility with an earlier version, the upgrade from it under load, and the rollback. FROM=tag or commit (the last release).
	@scripts/update

kind-check: build ## Test the demo on kind without Docker: builds kind and its node image, and cleans up afterwards.
	@$(BIN)/local-kubernetes kind-check

##@ Benchmarks
.PHONY: bench bench-zones bench-instructions bench-pods bench-transfer bench-isolation bench-overload bench-size scale

# PROFILE=ci measures the build of the tests. That tries a benchmark without another build, but its figures mean little.
ifeq ($(PROFILE), ci)
MEASURED_NODE = $(BIN)/mizuya-node
else
# What measures or is measured needs optimized dependencies, which the profile `ci` has only on the path of a command.
scale: export CARGO_PROFILE_CI_OPT_LEVEL = 2
# These measure the released node, so only their clients need optimizing.
bench bench-zones bench-instructions bench-pods: BUILD += --config profile.ci.package.mizuya-e2e.opt-level=2
# A release build, because without link-time optimization its crates can't inline each other's functions.
BUILD_MEASURED_NODE := scripts/cargo build --release --package mizuya-node --bin mizuya-node
MEASURED_NODE = $(RELEASE)/mizuya-node
endif
# The node of `make release`. Its first build takes twice as long.
ifeq ($(PROFILE), guided)
BUILD_MEASURED_NODE := scripts/guided-node >/dev/null
MEASURED_NODE = "$${CARGO_TARGET_DIR:-target}"/guided/mizuya-node
endif
MEASURED = $(STATIC_BUILDS)/measured
COPY_MEASURED_NODE = mkdir -p $(MEASURED) && cp $(MEASURED_NODE) $(BIN)/mizuya-operator $(MEASURED)
LOAD_MEASURED_NODE = $(COPY_MEASURED_NODE) && $(BIN)/local-kubernetes build-images --load --binaries $(MEASURED)
SCHEDULE = $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(MILLIS),--millis $(MILLIS))
BENCH_OPTIONS = --node $(MEASURED_NODE) $(if $(BEFORE),--before "$(BEFORE)") $(if $(ONLY),--only "$(ONLY)") $(if $(JSON),--json)

bench: ## Compare Mizuya with Valkey, Redis, their proxies and memcached. ONLY="part of a name|another", ROUNDS=n (35; latencies 7), MILLIS=length of a measurement (200; latencies 4000), BEFORE=an earlier mizuya-node, JSON=1, PROFILE=ci or guided. PLOT=FILE.svg measures and draws only the chart of the README.
	@.ci/tools redis-server redis-cli=redis-tools memcached haproxy nutcracker
	@$(BUILD)
	@$(BUILD_MEASURED_NODE)
	@scripts/with-servers $(BIN)/bench $(BENCH_OPTIONS) $(SCHEDULE) $(if $(PLOT),--plot "$(PLOT)")

bench-zones: ## Measure latency and traffic across three zones that are 1 ms apart, and check a roll and a join there. Needs root. ONLY="part of a name|another", ROUNDS=n (3), MILLIS=length of a measurement (1000), JSON=1, PROFILE=ci.
	@.ci/tools redis-server haproxy ip=iproute2 iptables
	@$(BUILD)
	@$(BUILD_MEASURED_NODE)
	@scripts/with-servers $(BIN)/bench --zones $(BENCH_OPTIONS) $(SCHEDULE)

bench-instructions: ## Count the instructions of all nodes per command and per tick with callgrind. Fails at 5 % above the baseline. ONLY=part of a row's name, BEFORE=an earlier mizuya-node, PROFILES=folder for the profiles, UPDATE=1 replaces the baseline.
	@.ci/tools valgrind
	@$(BUILD)
	@$(BUILD_MEASURED_NODE)
	@$(BIN)/bench --instructions $(BENCH_OPTIONS) $(if $(PROFILES),--profiles "$(PROFILES)") \
		$(if $(filter $(RELEASE)/%,$(MEASURED_NODE)),--baseline $(if $(UPDATE),update,check))

bench-pods: install-measured ## Compare the latencies of three pods with Valkey and Redis at a fixed rate. ROUNDS=n (7), PROFILE=ci.
	@.ci/tools redis-server redis-cli=redis-tools
	@scripts/with-servers $(BIN)/bench --pods $(SCHEDULE)

bench-transfer: ## Measure how fast data moves between nodes, beside the full sync of a Valkey replica. FLAGS=--help lists the options.
	@REDIS_SERVER=$$(scripts/conda-program valkey-server) scripts/cargo bench --package mizuya-node --bench moves -- $(FLAGS)

bench-isolation: build ## Measure how much slower each level of isolation is than the default, with the test build.
	@scripts/cargo test --quiet $(CI_PROFILE) --workspace --bench isolation

bench-overload: ## Measure three nodes and Valkey under ten times the slow commands that they can run. FLAGS="--seconds n" (60), PROFILE=ci.
	@$(BUILD)
	@$(BUILD_MEASURED_NODE)
	@ulimit -n 20000; REDIS_SERVER=$$(scripts/conda-program valkey-server) MIZUYA_TEST_NODE="$$(realpath $(MEASURED_NODE))" \
		scripts/cargo test --quiet $(CI_PROFILE) --workspace --bench overload -- $(FLAGS)

bench-size: install ## Roll, scale, crash, drain and stop three full pods with a release build of the node. MEMORY=limit of the pods (3Gi), ONLY=part of a step's name.
	@.ci/tools redis-benchmark=redis-tools
	@$(BUILD_MEASURED_NODE)
	@$(LOAD_MEASURED_NODE) --tag measured
	@$(BIN)/bench-size --image localhost/mizuya/node:measured --memory $(or $(MEMORY),3Gi) $(if $(ONLY),--only "$(ONLY)")

scale: install ## Measure the idle operator for MINUTES (10) with CACHES (1000) whose pods a quota blocks. Fails above 128 MB. ONLY=create, measure or remove.
	@$(BIN)/scale --caches $(or $(CACHES),1000) --minutes $(or $(MINUTES),10) $(if $(ONLY),--only $(ONLY))

##@ Documentation
.PHONY: docs picture picture-top

docs: ## Build the documentation site into target/docs/site, and check its links. Needs micromamba, or mdbook, mdbook-mermaid and lychee.
	@command -v python3 >/dev/null || .ci/apt-install python3
	@scripts/with-tools mdbook mdbook-mermaid lychee -- scripts/docs

picture: cluster-up ## Run the demo with a release build of the node, and render its output to docs/demo.svg.
	@$(BUILD_MEASURED_NODE)
	@$(COPY_MEASURED_NODE)
	@scripts/demo --binaries $(MEASURED) | scripts/picture docs/demo.svg

picture-top: install-measured ## Inject faults into a cache, and render `kubectl mizuya top` to docs/top.svg.
	@.ci/tools tmux
	@TOP_SCREEN=$(CURDIR)/target/top.txt scripts/cargo test $(CI_PROFILE) --workspace --test scenarios plugin::
	@scripts/picture docs/top.svg "kubectl mizuya top" < target/top.txt

##@ Releases
.PHONY: audit dockerfile release compose push

audit: ## Check spelling, shell scripts, workflows and dependencies, including unused ones and security advisories. Needs micromamba, or the tools.
	@scripts/with-tools typos shellcheck actionlint cargo-deny cargo-machete -- scripts/audit

dockerfile: ## Build both images from source with Docker, and test them. ARCHITECTURE=amd64 or arm64, BUILDER=image with Rust.
	@scripts/check-dockerfile $(if $(BUILDER),--build-arg "BUILDER=$(BUILDER)")

release: ## Build the images, and archives of the node and the kubectl plugin (Linux, amd64 and arm64), the Helm chart and the install manifest. REGISTRY=host/path, VERSION=x.
	@scripts/release

compose: ## Test the README's `docker run` and the Docker Compose examples with the image that `make release` built.
	@scripts/compose

push: ## Push the images and the chart that `make release` built.
	@scripts/push
