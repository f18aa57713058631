# Scrapes the cluster of docker-compose.tls.yml. For another cluster: docs/operate/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: raftcache
    scheme: https
    tls_config:
      ca_file: /etc/raftcache/ca.crt
    basic_auth:
      username: default
      password_file: /etc/raftcache/password
    static_configs:
      - targets: ["node1:8081", "node2:8081", "node3:8081"]
      # Add the node of the profile `scale` when you start it.
      # - targets: ["node4:8081"]
