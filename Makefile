# raftcache. `make help` lists the targets. Only cargo and C and C++ compilers are needed (and dpkg-deb for
# package, curl for start-cluster, python3 besides for the demos and benchmarks, cargo-llvm-cov for cover,
# perf for profile, and a Docker engine for image, up and down). Names that other projects use lead to ours.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help

CARGO ?= cargo
# Compiles some test binaries without optimisation. Set it for cargo's own commands too, so that they share the build.
export RUSTC_WORKSPACE_WRAPPER ?= $(CURDIR)/.ci/rustc
# `make check` checks the crates that differ from this commit (empty: uncommitted changes, or else the last commit).
BASE ?=
# Directory of the three-process cluster: configurations, logs, process ids, data.
RUN_DIR ?= run
# Seconds to wait for a node to become ready, or to stop.
WAIT_S ?= 60
DURABILITY ?= memory
# Ports of the first node; gRPC and HTTP of each next one are 2 more, its peer port 1 more.
GRPC_PORT ?= 8080
HTTP_PORT ?= 8081
PEER_PORT ?= 9001
# Port for clients of Redis of the first node; that of each next one is 1 more.
RESP_PORT ?= 7001
# The same for clients of Redis Cluster.
RESP_CLUSTER_PORT ?= $(shell echo $$(($(RESP_PORT) + 100)))
# The tests that `make test` runs: quick, ci or all (tests/long-tier and tests/ci-tier list the differences).
TIER ?= quick
# Directory for what `make package` builds.
DIST ?= dist
# 0: `make package` skips profile-guided optimisation.
PGO ?= 1
# Cargo profile of the cluster's binary: release or dev.
PROFILE ?= release
SHARDS ?= 6
NODES := 1 2 3
# Threads of each node: the three share this machine's cores.
WORKERS ?= $(shell echo $$(( ($$(nproc) + 2) / 3 )))
# Name of the container image, and the binary that `make image` puts into it (empty: build one).
IMAGE ?= raftcache:local
BINARY ?=
# test-partition, test-campaign, test-upgrade and demo-membership take that binary too, and this raftcache-jepsen (empty: build one).
# test-libraries, package, *-demo, benchmark, bench-compare and bench-long take only the binary.
JEPSEN ?=
# The releases that make test-upgrade starts from, or their servers (empty: build each once, into a cache).
OLD_COMMIT ?= c01588b 0fc70c6e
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
# Seconds that make profile looks at a node.
PROFILE_S ?= 10
# make test-partition: how long clients work, on `containers` or `processes` (empty: containers where a
# Docker engine runs), and the first of twelve ports for the containers.
PARTITION_TIME ?= 60s
PARTITION_ON ?=
PARTITION_PORT ?= 18080
# More flags for `cargo package`, such as `--allow-dirty`.
PACKAGE_FLAGS ?=
# More flags for bench-compare and bench-long, such as `--rows get,set --no-write`; `--help` lists them.
BENCH_FLAGS ?=
LINT = $(CARGO) clippy --workspace --all-targets --locked -- -D warnings
FIND_TARGET = target=$$($(CARGO) metadata --locked --no-deps --format-version 1 | sed -E 's/.*"target_directory":"([^"]*)".*/\1/')
# Where cargo puts the binary of $(PROFILE); sets `binary`.
BUILD = $(CARGO) build --profile $(PROFILE) --locked; \
	$(FIND_TARGET); \
	binary="$$target/$(patsubst dev,debug,$(PROFILE))/raftcache"
# Sets `binary` and `jepsen`: BINARY and JEPSEN, or what is built now.
PROGRAMS = binary="$(BINARY)"; jepsen="$(JEPSEN)"; \
	if [[ -z "$$binary" ]]; then $(BUILD); fi; \
	if [[ -z "$$jepsen" ]]; then \
	  jepsen=$$($(CARGO) build --profile $(PROFILE) --locked --package raftcache-jepsen \
	    --message-format json-render-diagnostics | sed -nE 's/.*"executable":"([^"]*)".*/\1/p'); \
	fi
# alive PID NODE: true if that process lives and is that node (a number may have been given anew).
ALIVE = alive() { kill -0 "$$1" 2>/dev/null && [[ "$$(ps -p "$$1" -o args=)" == *"$(RUN_DIR)/node$$2.toml"* ]]; }

.PHONY: help build package run run-local stop-local test test-all test-unit test-chaos test-seeds test-campaign mutants test-partition test-libraries test-console test-monitoring dashboards test-upgrade demo-membership fuzz fmt tidy check lint verify cover \
	start-cluster stop-cluster image docker up down bench bench-instructions bench-load bench-table bench-compare bench-long profile

help: ## Show this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  \1\t\2/' | expand -t 24

build: ## Build the binary, optimised (PROFILE=dev: quickly), and say where it is
	@$(BUILD)
	echo "$$binary"

package: ## Build the crates, a tarball and a Debian package into DIST (dist)
	@binary="$(BINARY)"
	if [[ -z "$$binary" && "$(PROFILE)" == release && "$(PGO)" != 0 ]]; then binary=$$(CARGO="$(CARGO)" deploy/build-optimised.sh); fi
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	$(FIND_TARGET)
	$(CARGO) package --workspace --locked --exclude raftcache-jepsen --exclude raftcache-test-support --exclude raftcache-tidy $(PACKAGE_FLAGS)
	mkdir -p "$(DIST)"
	cp "$$target"/package/raftcache-*.crate "$(DIST)"
	deploy/package.sh "$$binary" "$(DIST)"

run: PROFILE = dev
run: ## Run a cluster of three nodes in one process, in the foreground (PROFILE=release: to measure it)
	@exec $(CARGO) run --profile $(PROFILE) --locked -- dev

test: ## Run the quick tier, whatever fails, and sum up: which failed or skipped, seconds of each binary
	@CARGO="$(CARGO)" TIER="$(TIER)" tests/run.sh

test-all: TIER = all
test-all: test ## The same with the long tier: 200 seeds, 1 GiB of data, overload, containers

test-unit: ## Run the tests within the libraries alone
	@CARGO="$(CARGO)" tests/run.sh --lib

test-chaos: ## Run whole clusters under faults in virtual time: partitions, crashes, wrong clocks
	@CARGO="$(CARGO)" tests/run.sh --test simulation

test-seeds: PROFILE = dev
test-seeds: ## Simulate SEEDS seeds from FIRST on, keep a ledger, and go on where it ends: docs/internals/testing.md
	@CARGO="$(CARGO)" PROFILE="$(PROFILE)" tests/simulation/seeds.sh

test-campaign: ## Each nemesis for 2 minutes, then all for 30; keep a ledger, and go on where it ends: docs/internals/testing.md
	@$(PROGRAMS)
	BINARY="$$binary" JEPSEN="$$jepsen" exec jepsen-like/campaign.sh $(ENTRIES)

mutants: ## Put known bugs back, each by itself: the test that finds it, after how many seeds and seconds
	@said="$$(mktemp)"; trap 'rm -f "$$said"' EXIT; status=0
	$(CARGO) test --workspace --exclude raftcache-test-support --locked --no-fail-fast --lib --test simulation -- --show-output \
	  ::without_ without_one_step mutants::finds every_safeguard > "$$said" 2>&1 || status=$$?
	grep -E '^(error|test .* \.\.\. |[A-Za-z]+ (is seen|stays unseen))' "$$said" || cat "$$said"
	exit "$$status"

# Quickly built; `make test-partition PROFILE=release` tests what users run.
test-partition: PROFILE = dev
test-partition: ## Cut off, stop and kill nodes while clients work, then check what those saw: docs/internals/testing.md
	@$(PROGRAMS)
	on="$(PARTITION_ON)"
	if [[ -z "$$on" ]]; then
	  if docker version > /dev/null 2>&1 && $(COMPOSE) version > /dev/null 2>&1; then on=containers; else on=processes; fi
	fi
	echo "test-partition: on $$on"
	run=(run --time "$(PARTITION_TIME)" --nemesis partition,kill,pause --out "$(RUN_DIR)/partition-$$on")
	if [[ "$$on" == processes ]]; then
	  exec "$$jepsen" "$${run[@]}" --binary "$$binary" $(if $(WITH_TLS),--tls)
	fi
	export COMPOSE_PROJECT_NAME="raftcache-partition-$$$$" RAFTCACHE_DURABILITY=wal RAFTCACHE_MEMORY=1g
	export RAFTCACHE_BIND=127.0.0.1 RAFTCACHE_HOST=127.0.0.1
	for id in $(NODES); do
	  first=$$(($(PARTITION_PORT) + 3 * id - 3))
	  export RAFTCACHE_GRPC_PORT_$$id=$$first RAFTCACHE_HTTP_PORT_$$id=$$((first + 1)) RAFTCACHE_RESP_PORT_$$id=$$((first + 2))
	  export RAFTCACHE_RESP_CLUSTER_PORT_$$id=$$(($(PARTITION_PORT) + 8 + id))
	done
	secrets="$(RUN_DIR)/$$COMPOSE_PROJECT_NAME-tls"
	make=($(MAKE) --no-print-directory IMAGE="$$COMPOSE_PROJECT_NAME:local" TLS_DIR="$$secrets")
	# These may be set for another cluster.
	unset RAFTCACHE_{TLS,CACERT,CERT,KEY,TLS_SERVER_NAME,USER,PASSWORD,PASSWORD_FILE}
	if [[ -n "$(WITH_TLS)" ]]; then run+=(--cacert "$$secrets/ca.crt" --password-file "$$secrets/password"); fi
	trap '"$${make[@]}" down VOLUMES=1; rm -rf "$$secrets"; docker image rm "$$COMPOSE_PROJECT_NAME:local" > /dev/null' EXIT
	"$${make[@]}" image up BINARY="$$binary"
	"$$jepsen" "$${run[@]}" --compose-project "$$COMPOSE_PROJECT_NAME"

# Quickly built, as for test-partition.
test-libraries: PROFILE = dev
test-libraries: ## Run Redis client libraries while leaders are killed: docs/reference/libraries.md
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec tests/libraries/run.sh --binary "$$binary"

# Quickly built, as for test-partition.
test-monitoring: PROFILE = dev
test-monitoring: ## Check alerts and dashboards with Prometheus (TIER=all: wait until alerts fire): docs/operate/monitoring.md
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec python3 -B -m tests.monitoring.check --binary "$$binary" $(if $(filter all,$(TIER)),--until-firing)

dashboards: ## Write the Grafana dashboards from deploy/grafana/panels
	@python3 deploy/grafana/generate.py

# Quickly built, as for test-partition.
test-console: PROFILE = dev
test-console: ## Drive the console in headless Chromium: docs/operate/console.md
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec tests/console/run.sh --binary "$$binary"

.PHONY: manifests test-chart test-kubernetes
manifests: ## Render deploy/kubernetes from the Helm chart
	@rendered="$$(deploy/kubernetes/render.sh)"
	printf '%s\n' "$$rendered" > deploy/kubernetes/raftcache.yaml

test-chart test-kubernetes: PROFILE = dev
test-chart: ## Check the Helm chart without a cluster; wants helm
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec python3 tests/kubernetes/chart.py "$$binary"

test-kubernetes: ## Install, scale and roll the chart on a real Kubernetes (SCENARIOS=wal): docs/operate/kubernetes.md
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec tests/kubernetes/run.sh "$$binary" $(SCENARIOS)

# Quickly built, like the old server.
test-upgrade: PROFILE = dev
test-upgrade: ## Upgrade a cluster of each release while clients work and nodes fail: docs/internals/testing.md
	@old=($(OLD_BINARY))
	if [[ -f "$(OLD_BINARY)" ]]; then old=("$(OLD_BINARY)"); fi
	for commit in $(if $(OLD_BINARY),,$(OLD_COMMIT)); do old+=("$$(CARGO="$(CARGO)" tests/build-release.sh "$$commit")"); done
	$(PROGRAMS)
	for n in "$${!old[@]}"; do
	  echo "== from $${old[n]}"
	  OLD_BINARY="$${old[n]}" BINARY="$$binary" JEPSEN="$$jepsen" OUT="$(RUN_DIR)/upgrade/$$((n + 1))" jepsen-like/upgrade.sh
	done

# Quickly built, as for test-partition.
demo-membership: PROFILE = dev
demo-membership: ## Watch nodes come, go, die and get new disks while clients write
	@$(PROGRAMS)
	exec "$$jepsen" demo --binary "$$binary"

DEMOS := hot-key-demo consistent-hash-demo replication-demo performance-demo benchmark
.PHONY: $(DEMOS)
# Quickly built: these two measure no throughput.
consistent-hash-demo replication-demo: PROFILE = dev
hot-key-demo: ## Watch a cluster find a hot key and spread its reads: docs/guide/demos.md
consistent-hash-demo: ## Add a shard, and count the keys that move
replication-demo: ## Kill a leader, time the failover, and read every key back
performance-demo: ## See what concurrent clients and pipelines gain
benchmark: ## Start a cluster, and measure reads and writes on every protocol
$(DEMOS):
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec python3 -B benches/demos.py $(@:-demo=) "$$binary"

cover: ## Say which lines the tests within the library reach; wants cargo-llvm-cov
	@if ! $(CARGO) llvm-cov --version > /dev/null 2>&1; then
	  echo "cargo install cargo-llvm-cov first" >&2
	  exit 1
	fi
	$(CARGO) llvm-cov --workspace --locked --lib

fuzz: ## Coverage-guided random input for every parser, FUZZ_S seconds each (600); wants a C++ compiler
	@FUZZ_S="$(FUZZ_S)" CARGO="$(CARGO)" tests/fuzz/guided/run.sh $(FUZZ_TARGETS)

fmt: ## Format the source
	$(CARGO) fmt --all

lint: ## Run the lints
	$(LINT)
	.ci/lint

tidy: ## Check formatting, the shape of the source and the manual, in seconds
	@$(CARGO) fmt --all -- --check
	$(CARGO) test --quiet --locked --package raftcache-tidy

check: tidy ## After an edit: the same, then clippy and unit tests of the changed crates (BASE=COMMIT)
	@CARGO="$(CARGO)" BASE="$(BASE)" tests/check.sh

verify: tidy ## Formatting, lints and the quick tier; changes no file of the tree
	@echo "== lints"
	$(LINT)
	.ci/lint
	echo "== tests"
	CARGO="$(CARGO)" TIER="$(TIER)" tests/run.sh

start-cluster: ## Start three nodes as background processes, wait until each is ready
	@$(ALIVE)
	$(BUILD)
	mkdir -p "$(RUN_DIR)"
	for id in $(NODES); do
	  pid_file="$(RUN_DIR)/node$$id.pid"
	  if [[ -f "$$pid_file" ]] && alive "$$(cat "$$pid_file")" $$id; then
	    echo "node $$id already runs (process $$(cat "$$pid_file")); make stop-cluster stops it" >&2
	    exit 1
	  fi
	done
	seeds="$$(printf '"127.0.0.1:%d", ' $$(($(PEER_PORT))) $$(($(PEER_PORT) + 1)) $$(($(PEER_PORT) + 2)))"
	for id in $(NODES); do
	  data="$(RUN_DIR)/node$$id-$(DURABILITY)"
	  # Nothing of a memory cluster survives its stop: what is left would only be told as lost.
	  if [[ "$(DURABILITY)" == memory ]]; then rm -rf "$$data"; fi
	  {
	    echo "durability = \"$(DURABILITY)\""
	    echo "[node]"
	    echo "id = $$id"
	    echo "zone = \"local$$id\""
	    echo "data_dir = \"$$data\""
	    echo "[listen]"
	    echo "grpc = \"127.0.0.1:$$(($(GRPC_PORT) + 2 * id - 2))\""
	    echo "http = \"127.0.0.1:$$(($(HTTP_PORT) + 2 * id - 2))\""
	    echo "peer = \"127.0.0.1:$$(($(PEER_PORT) + id - 1))\""
	    echo "resp = \"127.0.0.1:$$(($(RESP_PORT) + id - 1))\""
	    echo "resp_cluster = \"127.0.0.1:$$(($(RESP_CLUSTER_PORT) + id - 1))\""
	    echo "[cluster]"
	    echo "seeds = [$${seeds%, }]"
	    echo "expected_nodes = 3"
	    echo "shards = $(SHARDS)"
	    echo "[runtime]"
	    echo "worker_threads = $(WORKERS)"
	    # stop-cluster stops all nodes together: the last ones have nobody to hand over to.
	    echo "[shutdown]"
	    echo "hand_over = \"1s\""
	  } > "$(RUN_DIR)/node$$id.toml"
	  nohup "$$binary" serve --config "$(RUN_DIR)/node$$id.toml" \
	    >> "$(RUN_DIR)/node$$id.log" 2>&1 < /dev/null &
	  echo $$! > "$(RUN_DIR)/node$$id.pid"
	done
	deadline=$$((SECONDS + $(WAIT_S)))
	for id in $(NODES); do
	  url="http://127.0.0.1:$$(($(HTTP_PORT) + 2 * id - 2))/ready"
	  until curl --silent --fail --max-time 2 --output /dev/null "$$url"; do
	    if ! alive "$$(cat "$(RUN_DIR)/node$$id.pid")" $$id; then
	      echo "node $$id has stopped; the end of its log:" >&2
	      tail -n 20 "$(RUN_DIR)/node$$id.log" >&2
	      exit 1
	    fi
	    if (( SECONDS >= deadline )); then
	      echo "node $$id is not ready after $(WAIT_S) s: $$url, $(RUN_DIR)/node$$id.log" >&2
	      exit 1
	    fi
	    sleep 0.2
	  done
	  echo "node $$id is ready: gRPC 127.0.0.1:$$(($(GRPC_PORT) + 2 * id - 2)), HTTP 127.0.0.1:$$(($(HTTP_PORT) + 2 * id - 2)), Redis 127.0.0.1:$$(($(RESP_PORT) + id - 1)), Redis Cluster 127.0.0.1:$$(($(RESP_CLUSTER_PORT) + id - 1)), log $(RUN_DIR)/node$$id.log"
	done

stop-cluster: ## Stop the nodes that start-cluster started
	@$(ALIVE)
	failed=0
	for id in $(NODES); do
	  pid_file="$(RUN_DIR)/node$$id.pid"
	  [[ -f "$$pid_file" ]] || continue
	  if alive "$$(cat "$$pid_file")" $$id; then kill -TERM "$$(cat "$$pid_file")"; fi
	done
	deadline=$$((SECONDS + $(WAIT_S)))
	for id in $(NODES); do
	  pid_file="$(RUN_DIR)/node$$id.pid"
	  [[ -f "$$pid_file" ]] || continue
	  pid="$$(cat "$$pid_file")"
	  while alive "$$pid" $$id && (( SECONDS < deadline )); do sleep 0.1; done
	  if alive "$$pid" $$id; then
	    echo "node $$id (process $$pid) still runs after $(WAIT_S) s" >&2
	    failed=1
	  else
	    rm -f "$$pid_file"
	    echo "node $$id has stopped"
	  fi
	done
	exit $$failed

run-local: start-cluster ## The same as start-cluster

stop-local: stop-cluster ## The same as stop-cluster

image: ## Build the container image without a registry, from a binary of this machine
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	mkdir -p "$(RUN_DIR)"
	context="$$(mktemp -d "$(RUN_DIR)/image.XXXXXX")"
	trap 'rm -rf "$$context"' EXIT
	deploy/rootfs.sh "$$binary" "$$context"
	# The last stage of the Dockerfile, with the files from here instead of from the first stage.
	sed -n '/^FROM scratch/,$$p' deploy/Dockerfile | sed 's|--from=build ||; s|/out/||' > "$$context/Dockerfile"
	docker build --quiet --tag "$(IMAGE)" "$$context" > /dev/null
	docker image inspect --format '$(IMAGE): {{.Size}} bytes' "$(IMAGE)"

docker: image ## The same as image

up: export RAFTCACHE_IMAGE = $(IMAGE)
up: ## Start three containers of that image, or those that are down; wait until all are healthy (TLS=1: secured)
	@started=$$SECONDS
	if ! docker image inspect "$(IMAGE)" > /dev/null; then
	  echo "there is no image $(IMAGE): make image builds it" >&2
	  exit 1
	fi
	# Old names of two variables of the Compose file. Compose 1.29 cannot nest defaults.
	for names in RAFTCACHE_SHARD_BYTES_MAX:RAFTCACHE_SHARD_SIZE_MAX RAFTCACHE_LOG_FILTER:RAFTCACHE_LOG__FILTER; do
	  old="$${names%:*}" new="$${names#*:}"
	  [[ -n "$${!old:-}" ]] || continue
	  if [[ "$${!new:-$${!old}}" != "$${!old}" ]]; then
	    echo "$$old and $$new are the same setting and differ: keep only $$new" >&2
	    exit 2
	  fi
	  echo "warning: $$old is deprecated; use $$new" >&2
	  export "$$new=$${!old}"
	done
	# A second cluster that moves its Redis ports moves its Redis Cluster ports too.
	for id in $(NODES) 4; do
	  plain="RAFTCACHE_RESP_PORT_$$id" cluster="RAFTCACHE_RESP_CLUSTER_PORT_$$id"
	  if [[ -n "$${!plain:-}" && -z "$${!cluster:-}" ]]; then export "$$cluster=$$(($${!plain} + 100))"; fi
	done
	if [[ -n "$(WITH_TLS)" ]]; then
	  deploy/secrets.sh "$(IMAGE)" "$(TLS_DIR)"
	  export RAFTCACHE_SECRETS_DIR="$$(cd "$(TLS_DIR)" && pwd)"
	  export COMPOSE_FILE="$${COMPOSE_FILE:-docker-compose.yml$(addprefix :,$(wildcard docker-compose.override.yml))}:docker-compose.tls.yml"
	elif [[ -z "$(TLS)" ]]; then
	  for container in $$($(COMPOSE) ps --all --quiet); do
	    if [[ "$$(docker inspect --format '{{.Config.Env}}' "$$container")" == *RAFTCACHE_TLS__CERT=* &&
	      "$$($(COMPOSE) config)" != *RAFTCACHE_TLS__CERT* ]]; then
	      echo "the containers use TLS: make up TLS=1 keeps it, and make up TLS=0 turns it off" >&2
	      exit 2
	    fi
	  done
	fi
	$(COMPOSE) up --detach --no-build
	for id in $(NODES); do
	  until
	    container="$$($(COMPOSE) ps --quiet node$$id)"
	    [[ "$$(docker inspect --format '{{.State.Health.Status}}' "$$container" 2>&1)" == healthy ]]
	  do
	    if (( SECONDS - started >= $(WAIT_S) )); then
	      echo "node $$id is not healthy after $(WAIT_S) s; what it says:" >&2
	      $(COMPOSE) logs --tail=20 node$$id >&2
	      exit 1
	    fi
	    sleep 0.2
	  done
	  ports="$$(docker port "$$container" | sed -nE 's/^808[01].* -> //p' | paste -sd ' ')"
	  echo "node $$id is healthy: gRPC and HTTP on $$ports"
	done
	if [[ -n "$(WITH_TLS)" ]]; then
	  printf 'for the command line: export RAFTCACHE_CACERT=%q RAFTCACHE_PASSWORD_FILE=%q\n' "$$RAFTCACHE_SECRETS_DIR"/{ca.crt,password}
	fi

down: export RAFTCACHE_IMAGE = $(IMAGE)
down: ## Stop and remove the containers; the data stays, unless VOLUMES=1
	@$(COMPOSE) --profile scale --profile monitoring down $(if $(filter 1,$(VOLUMES)),--volumes)

bench: ## Put load on a running cluster (make run) and measure it
	@$(CARGO) run --release --locked -- bench

bench-load: bench ## The same as bench

profile: ## Show where node 1 of start-cluster spends its time, over PROFILE_S seconds (10); wants perf
	@perf record --quiet --freq 199 -g --pid "$$(cat "$(RUN_DIR)/node1.pid")" \
	  --output "$(RUN_DIR)/perf.data" -- sleep "$(PROFILE_S)"
	perf report --stdio --no-children --call-graph none --percent-limit 0.5 --input "$(RUN_DIR)/perf.data"

bench-table: ## Measure the table of docs/operate/performance.md (three processes, memory and wal)
	@$(CARGO) build --release --locked
	benches/table.sh

bench-compare: ## Measure beside etcd and Valkey, or else Redis (as root: installs etcd and Redis); writes docs/operate/performance.md
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec python3 -m benches.compare --binary "$$binary" --rows compare $(BENCH_FLAGS)

bench-instructions: ## Count the instructions of GET and SET, in parts and from socket to socket; wants valgrind
	CARGO_INCREMENTAL=0 $(CARGO) test --workspace --locked --bench instructions
	python3 -B benches/request_cost.py --check "$${CARGO_TARGET_DIR:-target}/debug/raftcache"

bench-long: ## The same for the disk, tail latency, failover, many keys and snapshots
	@binary="$(BINARY)"
	if [[ -z "$$binary" ]]; then $(BUILD); fi
	exec python3 -m benches.compare --binary "$$binary" --rows long $(BENCH_FLAGS)
