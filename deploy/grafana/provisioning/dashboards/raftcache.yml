apiVersion: 1
providers:
  - name: raftcache
    folder: raftcache
    type: file
    options:
      path: /etc/grafana/dashboards/raftcache
