# A cluster of three nodes, for `docker compose` (v2) and `docker-compose` (1.29 and later) alike:
#
#     docker compose up --build     # with a registry: builds the image from source
#     make image up                 # without one: an image of this machine's binary
#
# Clients on this machine reach the nodes as those of `raftcache dev`: gRPC on 8080, 8082, 8084,
# HTTP on 8081, 8083, 8085, Redis on 7001, 7002, 7003, Redis Cluster on 7101, 7102, 7103,
# Sentinel on 27001, 27002, 27003, which send their clients to 27101, 27102, 27103.
#
# Set the variables in the environment or in .env:
#
# - RAFTCACHE_BIND is the published address, and RAFTCACHE_HOST the advertised host. Remote clients need both.
# - A new cluster's size follows RAFTCACHE_MEMORY, unless you set RAFTCACHE_MAXMEMORY.
# - For a disk tier, set RAFTCACHE_TIER__DIR to /var/lib/raftcache/tier.
# - For a second cluster, set COMPOSE_PROJECT_NAME and other ports. `make up` defaults each Redis Cluster port to the
#   Redis port plus 100, and the two for Sentinel clients to that port plus 20000 and 20100 (50 and 150 above 32767).
#
# Docker restarts a crashed node, but not an unhealthy one. After `docker kill`, run `make up`.
#
# This file alone sets neither TLS nor a password, so the nodes start only while RAFTCACHE_BIND is a loopback address.
# docker-compose.tls.yml adds both: make up TLS=1

x-node: &node
  image: ${RAFTCACHE_IMAGE:-raftcache:local}
  build:
    context: .
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  # Leaderships are handed over and requests finished first; see [shutdown] of the configuration.
  stop_signal: SIGTERM
  stop_grace_period: 90s
  healthcheck:
    test: ["CMD", "/usr/bin/raftcache", "health"]
    interval: 3s
    timeout: 3s
    retries: 3
    start_period: 60s
  mem_limit: ${RAFTCACHE_MEMORY:-5g}
  ulimits:
    # Connections of clients (clients.connections_max) take one each; an engine that is limited itself
    # refuses more than it has.
    nofile: ${RAFTCACHE_NOFILE:-16384}
  read_only: true
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]
  logging: &logging
    driver: json-file
    options:
      max-size: 10m
      max-file: "3"

x-environment: &environment
  RAFTCACHE_DURABILITY: ${RAFTCACHE_DURABILITY:-wal}
  RAFTCACHE_CLUSTER__SEEDS: node1:9001,node2:9001,node3:9001
  RAFTCACHE_CLUSTER__MAXMEMORY: ${RAFTCACHE_MAXMEMORY:-0B}
  RAFTCACHE_CLUSTER__EVICTION: ${RAFTCACHE_MAXMEMORY_POLICY:-auto}
  RAFTCACHE_CLUSTER__SHARD_SIZE_MAX: ${RAFTCACHE_SHARD_SIZE_MAX:-0B}
  RAFTCACHE_LISTEN__RESP_CLUSTER: 0.0.0.0:7101
  RAFTCACHE_LISTEN__SENTINEL: 0.0.0.0:27001
  RAFTCACHE_LISTEN__RESP_SENTINEL: 0.0.0.0:27101
  RAFTCACHE_LOG__FILTER: ${RAFTCACHE_LOG__FILTER:-info,openraft=error}
  # A loopback address turns auth.protected_mode off. Keep it equal to the address in `ports`.
  RAFTCACHE_PUBLISHED_ON: ${RAFTCACHE_BIND:-127.0.0.1}
  # Passed on only if they are set.
  RAFTCACHE_AUTH__PROTECTED_MODE:
  RAFTCACHE_TIER__DIR:
  RAFTCACHE_TIER__SIZE_MAX:
  RAFTCACHE_TRACING__ENDPOINT:
  RAFTCACHE_TRACING__SAMPLE_RATIO:

# docs/operate/monitoring.md. These services need a registry. Viewing needs no password, so their ports stay on loopback.
x-monitoring: &monitoring
  profiles: ["monitoring"]
  restart: unless-stopped
  mem_limit: 1g
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]
  logging: *logging

services:
  node1:
    <<: *node
    # After `docker network disconnect` and `connect`, the host name resolves again, but not the service's name.
    hostname: node1
    environment:
      <<: *environment
      RAFTCACHE_NODE__ID: "1"
      RAFTCACHE_NODE__ZONE: zone1
      RAFTCACHE_ADVERTISE__PEER: node1:9001
      RAFTCACHE_ADVERTISE__GRPC: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_1:-8080}
      RAFTCACHE_ADVERTISE__HTTP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_1:-8081}
      RAFTCACHE_ADVERTISE__RESP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_PORT_1:-7001}
      RAFTCACHE_ADVERTISE__RESP_CLUSTER: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_1:-7101}
      RAFTCACHE_ADVERTISE__SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_1:-27001}
      RAFTCACHE_ADVERTISE__RESP_SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_1:-27101}
    ports:
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_1:-8080}:8080
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_1:-8081}:8081
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_PORT_1:-7001}:7001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_1:-7101}:7101
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_1:-27001}:27001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_1:-27101}:27101
    volumes: ["node1:/var/lib/raftcache"]

  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *environment
      RAFTCACHE_NODE__ID: "2"
      RAFTCACHE_NODE__ZONE: zone2
      RAFTCACHE_ADVERTISE__PEER: node2:9001
      RAFTCACHE_ADVERTISE__GRPC: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_2:-8082}
      RAFTCACHE_ADVERTISE__HTTP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_2:-8083}
      RAFTCACHE_ADVERTISE__RESP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_PORT_2:-7002}
      RAFTCACHE_ADVERTISE__RESP_CLUSTER: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_2:-7102}
      RAFTCACHE_ADVERTISE__SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_2:-27002}
      RAFTCACHE_ADVERTISE__RESP_SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_2:-27102}
    ports:
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_2:-8082}:8080
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_2:-8083}:8081
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_PORT_2:-7002}:7001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_2:-7102}:7101
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_2:-27002}:27001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_2:-27102}:27101
    volumes: ["node2:/var/lib/raftcache"]

  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *environment
      RAFTCACHE_NODE__ID: "3"
      RAFTCACHE_NODE__ZONE: zone3
      RAFTCACHE_ADVERTISE__PEER: node3:9001
      RAFTCACHE_ADVERTISE__GRPC: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_3:-8084}
      RAFTCACHE_ADVERTISE__HTTP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_3:-8085}
      RAFTCACHE_ADVERTISE__RESP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_PORT_3:-7003}
      RAFTCACHE_ADVERTISE__RESP_CLUSTER: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_3:-7103}
      RAFTCACHE_ADVERTISE__SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_3:-27003}
      RAFTCACHE_ADVERTISE__RESP_SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_3:-27103}
    ports:
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_3:-8084}:8080
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_3:-8085}:8081
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_PORT_3:-7003}:7001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_3:-7103}:7101
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_3:-27003}:27001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_3:-27103}:27101
    volumes: ["node3:/var/lib/raftcache"]

  # One more, which takes its share of the replicas: docker compose --profile scale up -d node4
  node4:
    <<: *node
    hostname: node4
    profiles: ["scale"]
    environment:
      <<: *environment
      RAFTCACHE_NODE__ID: "4"
      RAFTCACHE_NODE__ZONE: zone4
      RAFTCACHE_ADVERTISE__PEER: node4:9001
      RAFTCACHE_ADVERTISE__GRPC: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_4:-8086}
      RAFTCACHE_ADVERTISE__HTTP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_4:-8087}
      RAFTCACHE_ADVERTISE__RESP: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_PORT_4:-7004}
      RAFTCACHE_ADVERTISE__RESP_CLUSTER: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_4:-7104}
      RAFTCACHE_ADVERTISE__SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_4:-27004}
      RAFTCACHE_ADVERTISE__RESP_SENTINEL: ${RAFTCACHE_HOST:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_4:-27104}
    ports:
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_GRPC_PORT_4:-8086}:8080
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_HTTP_PORT_4:-8087}:8081
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_PORT_4:-7004}:7001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_CLUSTER_PORT_4:-7104}:7101
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_SENTINEL_PORT_4:-27004}:27001
      - ${RAFTCACHE_BIND:-127.0.0.1}:${RAFTCACHE_RESP_SENTINEL_PORT_4:-27104}:27101
    volumes: ["node4:/var/lib/raftcache"]

  prometheus:
    <<: *monitoring
    image: prom/prometheus:v3.5.0
    command: ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes:
      - ./deploy/prometheus:/etc/prometheus:ro,z
      - prometheus:/prometheus

  grafana:
    <<: *monitoring
    image: grafana/grafana:13.2.3
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/raftcache/cluster-overview.json
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./deploy/grafana/provisioning/datasources:/etc/grafana/provisioning/datasources:ro,z
      - ./deploy/grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro,z
      - ./deploy/grafana/dashboards:/etc/grafana/dashboards/raftcache:ro,z
      - grafana:/var/lib/grafana

  jaeger:
    <<: *monitoring
    image: jaegertracing/jaeger:2.15.1
    ports:
      - 127.0.0.1:${JAEGER_PORT:-16686}:16686
      # For the spans of applications on the host.
      - 127.0.0.1:${OTLP_PORT:-4317}:4317

volumes:
  node1:
  node2:
  node3:
  node4:
  prometheus:
  grafana:
