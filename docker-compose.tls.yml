# On top of docker-compose.yml: TLS on every port, mutual TLS between the nodes, and a password.
#
#     make image up TLS=1
#
# Without make:
#
#     docker compose build && deploy/secrets.sh raftcache:local run/tls
#     docker compose -f docker-compose.yml -f docker-compose.tls.yml up --detach
#
# Pass TLS=1 to every `make up`. It creates a missing CA, certificate or password in run/tls, or in TLS_DIR. Without
# make, RAFTCACHE_SECRETS_DIR names the directory. Keep it at mode 0700: the copies in mounted/ are world-readable.
#
# The certificate covers loopback, node1 to node4 and RAFTCACHE_HOST. To renew it or change its host, delete node.crt and
# node.key, and repeat the command. No node restarts.

x-secured: &secured
  environment:
    RAFTCACHE_TLS__CERT: /etc/raftcache/node.crt
    RAFTCACHE_TLS__KEY: /etc/raftcache/node.key
    RAFTCACHE_TLS__CA: /etc/raftcache/ca.crt
    RAFTCACHE_AUTH__PASSWORD_FILE: /etc/raftcache/password
    RAFTCACHE_AUTH__REQUIRED: "true"
    # Leaves auth.protected_mode on, also on loopback.
    RAFTCACHE_PUBLISHED_ON: ""
  volumes:
    # A directory, so that the nodes see replaced files. The key of the CA is not in it.
    - ${RAFTCACHE_SECRETS_DIR:-./run/tls}/mounted:/etc/raftcache:ro,z
  healthcheck:
    # Readiness needs no password.
    test: ["CMD", "/usr/bin/raftcache", "health", "--cacert", "/etc/raftcache/ca.crt"]

services:
  node1: *secured
  node2: *secured
  node3: *secured
  node4: *secured
  prometheus:
    command: ["--config.file=/etc/prometheus/prometheus.tls.yml", "--storage.tsdb.path=/prometheus"]
    volumes:
      - ${RAFTCACHE_SECRETS_DIR:-./run/tls}/mounted:/etc/raftcache:ro,z
