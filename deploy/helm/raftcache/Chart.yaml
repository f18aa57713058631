apiVersion: v2
name: raftcache
description: A Raft-backed, strongly consistent, sharded cache
type: application
version: 0.1.6
appVersion: "0.1.6"
kubeVersion: ">=1.28.0-0"
keywords: [cache, raft, redis]
