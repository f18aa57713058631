# raftcache. `make help` lists the targets. Only cargo and C and C++ compilers are needed (and dpkg-deb for
# package, curl for start-cluster, python3 besides for the demos and benchmarks, cargo-llvm-cov for cover,
# perf for profile, and a Docker engine for image, up and down). Names that other projects use lead to ours.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help

# These targets suit macOS: make 3.81, which ignores .ONESHELL and .SHELLFLAGS, bash 3.2 and BSD's tools.
# So each line of their recipes must work in a shell of its own.
PORTABLE := help build run start-cluster stop-cluster run-local stop-local down fmt tidy check test test-all test-one \
  test-unit test-chaos docs dashboards bench bench-load
ifneq ($(shell uname -s) $(filter oneshell,$(.FEATURES)),Linux oneshell)
  ifneq ($(filter-out $(PORTABLE),$(MAKECMDGOALS)),)
    $(error $(filter-out $(PORTABLE),$(MAKECMDGOALS)): needs Linux and GNU make 4. These targets work here: $(PORTABLE))
  endif
endif

CARGO ?= cargo
# Compiles some test binaries without optimisation. Set it for cargo's own commands too, so that they share the build.
export RUSTC_WORKSPACE_WRAPPER ?= $(CURDIR)/.ci/rustc
# `make check` checks the crates that differ from this commit (empty: uncommitted changes, or else the last commit).
BASE ?=
# Directory of the three-process cluster: configurations, logs, process ids, data.
RUN_DIR ?= run
# Seconds to wait for a node to become ready, or to stop.
WAIT_S ?= 60
# Of that cluster: wal, wal-async or memory. Each has its own data, and that of memory ends with the nodes.
DURABILITY ?= wal
# Ports of the first node; gRPC and HTTP of each next one are 2 more, its peer port 1 more.
GRPC_PORT ?= 8080
HTTP_PORT ?= 8081
PEER_PORT ?= 9001
# Port for clients of Redis of the first node; that of each next one is 1 more.
RESP_PORT ?= 7001
# The same for clients of Redis Cluster.
RESP_CLUSTER_PORT ?= $(shell echo $$(($(RESP_PORT) + 100)))
# The same for Sentinel clients, whose data ports are 100 above. Empty: 20000 above RESP_PORT, or none if those are in use
# or above 32767.
SENTINEL_PORT ?=
# The tests that `make test` runs: quick, ci or all (tests/long-tier and tests/ci-tier list the differences).
TIER ?= quick
# The share of the long tier that TIER=ci adds: 1 to 16, or none. By default the commit chooses it.
SHARE ?=
# For `make test-one`: a test program such as cluster, protocols or simulation, and a part of the names of its tests.
TEST ?=
FILTER ?=
# Directory for what `make package` builds.
DIST ?= dist
# 0: `make package` skips profile-guided optimisation.
PGO ?= 1
# Cargo profile of the cluster's binary: release, dev, or profiling (release with line tables).
PROFILE ?= release
# Empty for six shards whose slots may gather in one.
SHARDS ?=
NODES := 1 2 3
# Threads of each node: the three share this machine's cores.
WORKERS ?= $(shell echo $$(( ($$(nproc 2> /dev/null || getconf _NPROCESSORS_ONLN) + 2) / 3 )))
# Name of the container image.
IMAGE ?= raftcache:local
# The raftcache of every target that starts a node or packs one (empty: build one). Cargo's tests build their own.
BINARY ?=
# The raftcache-jepsen of test-partition, test-campaign, test-upgrade, demo-membership and bench-moves (empty: build one).
JEPSEN ?=
# The release that make test-upgrade starts from, or its server (empty: build it once, into a cache).
OLD_COMMIT ?= 1e58ee6b
OLD_BINARY ?=
# The Compose that is there: v2, else v1.
COMPOSE ?= $(shell if docker compose version > /dev/null 2>&1; then echo docker compose; else echo docker-compose; fi)
# 1: `make up` and `make test-partition` use TLS and a password.
TLS ?=
# Directory for the certificates and the password of `make up TLS=1`.
TLS_DIR ?= $(or $(RAFTCACHE_SECRETS_DIR),$(RUN_DIR)/tls)
# Empty without TLS. A value such as `yes` must not mean plaintext.
WITH_TLS = $(if $(filter-out 0 1,$(TLS)),$(error TLS is $(TLS), but must be 0 or 1),$(filter 1,$(TLS)))
# 1: `make down` removes the data too.
VOLUMES ?=
# Seconds that make fuzz spends on each target, and the targets (empty: all).
FUZZ_S ?= 600
FUZZ_TARGETS ?=
# Seconds of load in make test-soak. A shorter run does not judge memory, files, threads and disk.
SOAK_S ?= 3600
# The phases of make test-soak. `drift` alone takes a few minutes.
SOAK_PHASES ?= drift load
# Seconds that make profile looks at a node.
PROFILE_S ?= 10
# make test-partition: how long clients work, on `containers` or `processes` (empty: containers where a
# Docker engine runs), and the first of twelve ports for the containers.
PARTITION_TIME ?= 60s
PARTITION_ON ?=
PARTITION_PORT ?= 18080
# More flags for `cargo package`, such as `--allow-dirty`.
PACKAGE_FLAGS ?=
# More arguments for the script of a bench-NAME target, such as `--rows get,set --no-write`: benches/README.md.
BENCH_FLAGS ?=

LINT = $(CARGO) clippy --workspace --all-targets --locked -- -D warnings
CARGO_TEST = $(CARGO) test --workspace --exclude raftcache-test-support --locked
# $(call with,NAME...) passes variables to one command. Exported, they would replace the defaults of every nested make.
with = $(foreach name,$(1),$(name)="$($(name))")
# The test targets share the build of `make test`.
BUILD = $(call with,CARGO PROFILE) FOR_TESTS=$(if $(filter test-%,$@),1) scripts/build.sh
# These set `binary`, and `jepsen` too: to BINARY and JEPSEN, or to what is built now.
SERVER = binary="$(or $(BINARY),$$($(BUILD) raftcache))"
PROGRAMS = $(SERVER); jepsen="$(or $(JEPSEN),$$($(BUILD) raftcache-jepsen))"

##@ Build
.PHONY: help build package image docker

help: ## Show this list
	@awk -f scripts/help.awk $(MAKEFILE_LIST)

build: ## Build the binary, optimised (PROFILE=dev: quickly), and say where it is
	@$(BUILD) raftcache

package: ## Build the crates, a tarball and a Debian package into DIST (dist)
	@$(call with,BINARY CARGO DIST PGO PROFILE) deploy/dist.sh $(PACKAGE_FLAGS)

image: ## Build the container image without a registry, from a binary of this machine
	@$(SERVER)
	$(call with,CARGO IMAGE RUN_DIR) deploy/image.sh "$$binary"

docker: image ## The same as image

##@ Run a cluster
.PHONY: run start-cluster stop-cluster run-local stop-local up down

run: PROFILE = dev
run: ## Run a cluster of three nodes in one process, in the foreground (PROFILE=release: to measure it)
	@exec $(if $(BINARY),"$(BINARY)",$(CARGO) run --profile $(PROFILE) --locked --) dev

start-cluster: ## Start three nodes as background processes, wait until each is ready
	@$(SERVER) && \
	  $(call with,NODES RUN_DIR WAIT_S DURABILITY SHARDS WORKERS GRPC_PORT HTTP_PORT PEER_PORT RESP_PORT RESP_CLUSTER_PORT SENTINEL_PORT) \
	  scripts/cluster.sh start "$$binary"

stop-cluster: ## Stop the nodes that start-cluster started
	@$(call with,NODES RUN_DIR WAIT_S) scripts/cluster.sh stop

run-local: start-cluster ## The same as start-cluster

stop-local: stop-cluster ## The same as stop-cluster

up: export RAFTCACHE_IMAGE = $(IMAGE)
up: ## Start three containers of that image, or those that are down; wait until all are healthy (TLS=1: secured)
	@$(call with,COMPOSE IMAGE NODES TLS TLS_DIR WAIT_S WITH_TLS) deploy/up.sh

down: export RAFTCACHE_IMAGE = $(IMAGE)
down: ## Stop and remove the containers; the data stays, unless VOLUMES=1
	@$(COMPOSE) --profile scale --profile monitoring down $(if $(filter 1,$(VOLUMES)),--volumes)

##@ Check a change
.PHONY: fmt tidy check lint verify test test-all test-one test-unit cover

fmt: ## Format the source
	$(CARGO) fmt --all

tidy: ## Check formatting, the shape of the source and the manual, in seconds
	@$(CARGO) fmt --all -- --check
	$(CARGO) test --quiet --locked --package raftcache-tidy

check: tidy ## After an edit: the same, then clippy and unit tests of the changed crates (BASE=COMMIT)
	@$(call with,CARGO BASE) tests/check.sh

lint: ## Run the lints
	$(LINT)
	.ci/lint

verify: tidy ## Formatting, lints and the quick tier; changes no file of the tree
	@echo "== lints"
	$(LINT)
	.ci/lint
	echo "== tests"
	$(call with,CARGO TIER SHARE) tests/run.sh

test: ## Run the quick tier, whatever fails, and sum up: which failed or skipped, seconds of each binary
	@$(call with,CARGO TIER) tests/run.sh

test-all: TIER = all
test-all: test ## The same with the long tier: 200 seeds, 1 GiB of data, overload, containers

test-one: ## Build one test program, and run its matching tests: TEST=cluster FILTER=name
	@$(call with,CARGO) tests/run.sh --test $(or $(TEST),$(error TEST is empty, but must name a test program, such as cluster)) -- $(FILTER)

test-unit: ## Run the tests within the libraries alone
	@$(call with,CARGO) tests/run.sh --lib

cover: ## Say which lines the tests within the library reach; wants cargo-llvm-cov
	@$(call with,CARGO) tests/cover.sh

##@ Test under faults
.PHONY: test-chaos test-seeds test-partition test-campaign test-soak test-upgrade test-pops mutants fuzz

test-chaos: ## Run whole clusters under faults in virtual time: partitions, crashes, wrong clocks
	@$(call with,CARGO) tests/run.sh --test simulation

test-seeds: PROFILE = dev
test-seeds: ## Simulate SEEDS seeds from FIRST on, keep a ledger, and go on where it ends: docs/internals/testing.md
	@$(call with,CARGO PROFILE) tests/simulation/seeds.sh

# Quickly built; `make test-partition PROFILE=release` tests what users run.
test-partition: PROFILE = dev
test-partition: ## Cut off, stop and kill nodes while clients work, then check what those saw: docs/guide/fault-tests.md
	@$(PROGRAMS)
	$(call with,COMPOSE MAKE NODES PARTITION_ON PARTITION_PORT PARTITION_TIME RUN_DIR WITH_TLS) \
	  exec jepsen-like/partition.sh "$$binary" "$$jepsen"

test-campaign: ## Each nemesis for 2 minutes, then all for 30; keep a ledger, and go on where it ends: docs/internals/testing.md
	@$(PROGRAMS)
	BINARY="$$binary" JEPSEN="$$jepsen" exec jepsen-like/campaign.sh $(ENTRIES)

test-soak: ## An hour of mixed load and kills on a full cache; memory, files, threads and disk must level off: docs/internals/testing.md
	@python3 -B -m unittest --quiet tests.soak.test_checkers
	$(SERVER)
	exec python3 -B -m tests.soak --binary "$$binary" --phases $(SOAK_PHASES) --seconds "$(SOAK_S)" --run-dir "$(RUN_DIR)"

test-upgrade: PROFILE = dev
test-upgrade: ## Upgrade a cluster of the release before while clients work and nodes fail: docs/internals/testing.md
	@$(PROGRAMS)
	BINARY="$$binary" JEPSEN="$$jepsen" $(call with,CARGO OLD_COMMIT OLD_BINARY RUN_DIR) jepsen-like/upgrade.sh

test-pops: ## Kill the node of 20 BRPOP workers 30 times, and compare the lost and doubled jobs with Valkey's: docs/internals/testing.md
	@REQUIRE_PROGRAMS=1 $(call with,CARGO) tests/run.sh --profile $(PROFILE) --test cluster -- --ignored --nocapture pop_delivery::

mutants: ## Put known bugs back, each by itself: the test that finds it, after how many seeds and seconds
	@$(call with,CARGO) tests/mutants.sh

fuzz: ## Coverage-guided random input for every parser, FUZZ_S seconds each (600); wants a C++ compiler
	@FUZZ_S="$(FUZZ_S)" $(call with,CARGO) tests/fuzz/guided/run.sh $(FUZZ_TARGETS)

##@ Test with other programs
.PHONY: test-libraries test-undo test-grpc test-applications test-package test-proxy test-monitoring test-console test-chart test-kubernetes

test-libraries: PROFILE = dev
test-libraries: ## Run Redis client libraries while leaders are killed: docs/reference/libraries.md
	@$(SERVER)
	exec tests/libraries/run.sh --binary "$$binary"

test-undo: PROFILE = dev
test-undo: ## Undo a flush under workers of rq, Celery and BullMQ, with the manual's commands: docs/internals/testing.md
	@$(SERVER)
	exec tests/libraries/python.sh tests/libraries/undo.py "$$binary"

test-grpc: PROFILE = dev
test-grpc: ## Run gRPC libraries and the examples in Python and Go (FILTER=name; TIER=all: longer): docs/internals/testing.md
	@$(SERVER)
	exec tests/grpc/run.sh --binary="$$binary" --tier="$(TIER)" -k "$(FILTER)"

test-applications: PROFILE = dev
test-applications: ## Count the errors that applications see under load and restarts (TIER=all: more load, sick nodes, Valkey): docs/internals/testing.md
	@python3 -B -m unittest --quiet tests.applications.test_tally
	$(SERVER)
	exec tests/applications/run.sh --binary "$$binary" $(if $(filter all,$(TIER)),--control --variants,--only short)

test-package: PROFILE = dev
test-package: ## Take three hosts in namespaces from the Debian package to a healthy cluster; wants root: docs/internals/testing.md
	@$(SERVER)
	packages="$$(DPKG_DEB_COMPRESSOR_LEVEL=0 $(call with,CARGO) deploy/package.sh "$$binary" "$(RUN_DIR)/package")"
	exec python3 -B tests/applications/from_package.py "$$(echo "$$packages" | tail -n 1)"

test-proxy: PROFILE = dev
test-proxy: ## Run HAProxy before a node that pauses, dies or moves, and with 10,000 clients; wants root: docs/internals/testing.md
	@$(SERVER)
	exec python3 -B tests/applications/proxy.py "$$binary"

test-monitoring: PROFILE = dev
test-monitoring: ## Check alerts and dashboards with Prometheus (TIER=all: wait until alerts fire): docs/operate/monitoring.md
	@$(SERVER)
	exec python3 -B -m tests.monitoring.check --binary "$$binary" $(if $(filter all,$(TIER)),--until-firing)

test-console: PROFILE = dev
test-console: ## Drive the console in headless Chromium: docs/operate/monitoring.md#use-the-web-console
	@$(SERVER)
	exec tests/console/run.sh --binary "$$binary"

test-chart test-kubernetes: PROFILE = dev
test-chart: ## Check the Helm chart without a cluster; wants helm
	@$(SERVER)
	exec python3 tests/kubernetes/chart.py "$$binary"

test-kubernetes: ## Install, scale and roll the chart on a real Kubernetes (SCENARIOS=wal): docs/operate/kubernetes.md
	@$(SERVER)
	exec tests/kubernetes/run.sh "$$binary" $(SCENARIOS)

##@ Generate files
.PHONY: docs site dashboards manifests

docs: ## Write the generated pages of docs/reference
	GENERATE=1 $(CARGO_TEST) --lib --bins reference_is_current

site: ## Build the manual as a site with search, and check its links; wants mdbook
	@python3 -B scripts/build_site.py "$${CARGO_TARGET_DIR:-target}/site"

dashboards: ## Write the Grafana dashboards from deploy/grafana/panels
	@python3 deploy/grafana/generate.py

manifests: ## Render deploy/kubernetes from the Helm chart
	@rendered="$$(deploy/kubernetes/render.sh)"
	printf '%s\n' "$$rendered" > deploy/kubernetes/raftcache.yaml

##@ Watch a demo
.PHONY: demo-membership

demo-membership: PROFILE = dev
demo-membership: ## Watch nodes come, go, die and get new disks while clients write
	@$(PROGRAMS)
	exec "$$jepsen" demo --binary "$$binary"

DEMOS := hot-key-demo consistent-hash-demo replication-demo performance-demo benchmark
.PHONY: $(DEMOS)
# Quickly built: these two measure no throughput.
consistent-hash-demo replication-demo: PROFILE = dev
hot-key-demo: ## Watch a cluster find a hot key and spread its reads: docs/guide/fault-tests.md#run-the-demos
consistent-hash-demo: ## Add a shard, and count the keys that move
replication-demo: ## Kill a leader, time the failover, and read every key back
performance-demo: ## See what concurrent clients and pipelines gain
benchmark: ## Start a cluster, and measure reads and writes on every protocol
$(DEMOS):
	@$(SERVER)
	exec python3 -B benches/demos.py $(@:-demo=) "$$binary"

##@ Measure
.PHONY: bench bench-load bench-manual bench-table bench-valkey bench-shapes bench-commands bench-costs bench-modules bench-scaling bench-compare bench-long bench-instructions profile

bench: ## Put load on a running cluster (make run) and measure it
	@$(if $(BINARY),"$(BINARY)",$(CARGO) run --release --locked --) bench

bench-load: bench ## The same as bench

bench-manual: ## Measure and write the tables of docs/operate/performance.md and README.md, except those of bench-rivals
	@$(SERVER)
	exec tests/libraries/python.sh -m benches.compare.manual --binary "$$binary" $(BENCH_FLAGS)

bench-table: ## Measure gRPC with 1 to 1,000 callers (three processes, memory and wal)
	@$(SERVER)
	BINARY="$$binary" benches/table.sh

bench-valkey: ## Measure beside Valkey
	@$(SERVER)
	exec python3 -m benches.compare --binary "$$binary" --rows valkey --seconds 1 $(BENCH_FLAGS)

bench-shapes: ## Measure pipelines, transactions and job queues beside Valkey
	@$(SERVER)
	exec tests/libraries/python.sh -m benches.compare.shapes --binary "$$binary" $(BENCH_FLAGS)

.PHONY: bench-rivals
bench-rivals: ## Measure durable writes beside ZooKeeper, etcd and Valkey, or beside another build: benches/README.md
	@$(SERVER)
	exec python3 -B -m benches.compare.rivals --binary "$$binary" $(BENCH_FLAGS)

.PHONY: bench-web
bench-web: ## Measure a web request on a network of 1 ms, and the costliest reads, beside Valkey; wants haproxy
	@$(SERVER)
	exec python3 -B -m benches.compare.web --binary "$$binary" $(BENCH_FLAGS)

bench-commands: ## Measure consumer groups, HyperLogLog and geo beside Valkey
	@$(SERVER)
	exec python3 -m benches.compare --binary "$$binary" --rows commands --shards 6 --seconds 1 $(BENCH_FLAGS)

bench-costs: ## Find the commands whose cost grows with their value or the keyspace, beside Valkey: benches/README.md
	@$(SERVER)
	exec python3 -B -m benches.compare.costs --binary "$$binary" $(BENCH_FLAGS)

bench-modules: ## Measure JSON documents and Bloom filters beside SET and GET
	@$(SERVER)
	exec python3 -m benches.compare --binary "$$binary" --rows modules --seconds 1 $(BENCH_FLAGS)

.PHONY: bench-idle
bench-idle: ## Measure idle workers and idle connections beside Valkey
	@$(SERVER)
	exec python3 -m benches.compare.idle_clients --binary "$$binary" $(BENCH_FLAGS)

bench-scaling: ## Count CPU and messages at 3, 5 and 9 nodes, and the serial work
	@$(SERVER)
	exec python3 -m benches.compare --binary "$$binary" --rows nodes,serial-share --seconds 1 $(BENCH_FLAGS)

.PHONY: bench-growth
bench-growth: ## Time a restart, a replacement and a backup of one and of ten million keys
	@$(SERVER)
	exec python3 -m benches.compare.growth --binary "$$binary" $(BENCH_FLAGS)

bench-compare: ## Measure beside etcd and Valkey, or else Redis (as root: installs etcd and Redis)
	@$(SERVER)
	exec python3 -m benches.compare --binary "$$binary" --rows compare $(BENCH_FLAGS)

bench-long: ## Like bench-compare, for the disk, tail latency, failover, many keys and snapshots
	@$(SERVER)
	exec python3 -m benches.compare --binary "$$binary" --rows long $(BENCH_FLAGS)

# Each runs the script of its name: bench-watch-cost is benches/watch_cost.py.
SCRIPT_BENCHES := bench-beyond-memory bench-collection-costs bench-compression-cost bench-cross-shard bench-follower-lag \
  bench-hot-key-detection bench-hot-key-strategies bench-idle-day bench-kill-leader bench-large-requests bench-miss-ratios \
  bench-scripts bench-security bench-watch-cost
IMAGE_BENCHES := bench-greedy-requests bench-memory-limit
COMPARE_BENCHES := bench-large-values bench-locks bench-overload bench-protocols-beside
SHAPE_BENCHES := bench-gathering bench-more-nodes
.PHONY: $(SCRIPT_BENCHES) $(IMAGE_BENCHES) $(COMPARE_BENCHES) $(SHAPE_BENCHES) bench-moves

bench-beyond-memory: ## Measure the disk tier, with restarts; wants Docker, 45 GiB of disk and 20 GiB of memory
bench-collection-costs: ## Measure speed, memory and migration of collections
bench-compression-cost: ## Measure memory and CPU time of each codec
bench-cross-shard: ## Measure requests over several shards, and kill their coordinator
bench-follower-lag: ## Measure the lag of a follower cluster
bench-hot-key-detection: ## Time the detection of a hot key
bench-hot-key-strategies: ## Measure the gain of each strategy for hot keys
bench-idle-day: ## Time the restore, check and pruning of an idle day in S3
bench-kill-leader: ## Time the failover after a kill of the controller's leader
bench-large-requests: ## Measure small requests beside large ones
bench-miss-ratios: ## Count the misses of each eviction policy on traces: BENCH_FLAGS=FILE
bench-scripts: ## Measure Lua scripts
bench-security: ## Measure the cost of TLS and users
bench-watch-cost: ## Measure writes beside watchers
$(SCRIPT_BENCHES): bench-%:
	@$(SERVER)
	exec python3 -B benches/$(subst -,_,$*).py "$$binary" $(BENCH_FLAGS)

bench-greedy-requests: ## Send requests with large effects to full containers; wants Docker
bench-memory-limit: ## Write five times their capacity to containers; wants Docker
$(IMAGE_BENCHES): bench-%: image
	@exec python3 -B benches/$(subst -,_,$*).py --image "$(IMAGE)" $(BENCH_FLAGS)

bench-large-values: ## Measure RENAME, COPY and RESTORE of a large sorted set
bench-locks: ## Count the handovers of one contended lock, beside etcd
bench-overload: ## Measure 1,000 bulk loaders, and each protocol while the other overloads its node
bench-protocols-beside: ## Measure the share of each protocol on small nodes, at the same node and at another
$(COMPARE_BENCHES): bench-%:
	@$(SERVER)
	exec python3 -B -m benches.compare.$(subst -,_,$*) --binary "$$binary" $(BENCH_FLAGS)

bench-gathering: ## Measure a job queue while its slots gather and spread
bench-more-nodes: ## Compare five nodes with three
$(SHAPE_BENCHES): bench-%:
	@$(SERVER)
	exec tests/libraries/python.sh -m benches.compare.shapes.$(subst -,_,$*) --binary "$$binary" $(BENCH_FLAGS)

bench-moves: ## Measure latency while slots move, after `make start-cluster SHARDS=16 DURABILITY=memory`
	@$(PROGRAMS)
	BINARY="$$binary" JEPSEN="$$jepsen" exec benches/moves.sh

bench-instructions: ## Count the instructions of GET, SET and HGET, in parts and from socket to socket; wants valgrind
	CARGO_INCREMENTAL=1 $(CARGO) test --workspace --locked --bench instructions
	python3 -B benches/request_cost.py --check "$(or $(BINARY),$${CARGO_TARGET_DIR:-target}/debug/raftcache)"

profile: ## Show where node 1 of start-cluster spends its time, over PROFILE_S seconds (10); wants perf
	@perf record --quiet --freq 199 -g --pid "$$(cat "$(RUN_DIR)/node1.pid")" \
	  --output "$(RUN_DIR)/perf.data" -- sleep "$(PROFILE_S)"
	perf report --stdio --no-children --call-graph none --percent-limit 0.5 --input "$(RUN_DIR)/perf.data"
