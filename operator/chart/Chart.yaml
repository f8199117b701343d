apiVersion: v2
name: mizuya
description: Operator for partitioned, replicated in-memory caches that speak the Redis protocol
type: application
# `make release` sets both versions.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
keywords: [cache, redis, operator]
