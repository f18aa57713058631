"""raftcache, etcd and Redis Cluster under the same load. Run it as `python3 -m benches.compare`."""
