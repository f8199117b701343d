# [old spec, new spec, a part of each risk that the plan must name]

# Harmless
- [{}, {replicas: 5, image: "node:2", logging: {level: debug}, keyspaceEvents: Ex, storage: {}}, []]
- [{}, {tls: {mode: optional}, auth: {allowAnonymous: true}, rules: [{prefix: "a:", eviction: last}]}, []]
- [{}, {replication: {factor: 3}, resources: {limits: {memory: 1Gi}}, maxConcurrentFills: 10}, []]
- [{auth: {}}, {auth: {permissions: {app: "~* &* +@all", default: "allkeys allchannels allcommands"}}}, []]
- [{}, {service: {trafficDistribution: PreferSameZone}}, []]
- [{service: {trafficDistribution: PreferSameNode}}, {}, []]

# TLS
- [{}, {tls: {}}, ["breaks clients: TLS becomes required"]]
- [{tls: {mode: optional}}, {tls: {}}, ["breaks clients: TLS becomes required"]]
- [{tls: {}}, {tls: {mode: optional}}, ["weakens a guarantee: plaintext"]]
- [{tls: {}}, {}, [TLS is turned off, plaintext]]
- [{tls: {secretName: a}}, {tls: {secretName: a, requireClientCertificate: true}}, [without a client certificate]]
- [{tls: {secretName: a, requireClientCertificate: true}}, {tls: {secretName: a}}, [no longer need a certificate]]
- [{tls: {}}, {tls: {secretName: a}}, [must trust the CA]]

# Users
- [{}, {auth: {}}, [NOAUTH]]
- [{auth: {allowAnonymous: true}}, {auth: {}}, [NOAUTH]]
- [{auth: {}}, {auth: {allowAnonymous: true}}, [no longer need a password]]
- [{auth: {}}, {}, [clients that log in, no longer need a password]]
- [{auth: {}}, {auth: {secretName: a}}, [passwords in the new Secret]]
- [{auth: {}}, {auth: {permissions: {app: "~* &* +@all"}}}, ["breaks clients: users lose all permissions (default)"]]
- [{auth: {permissions: {app: "~* +get"}}}, {auth: {permissions: {app: "~* +get off"}}}, [lose all permissions (app)]]
- [{auth: {permissions: {app: "~* +get +set"}}}, {auth: {permissions: {app: "~* +get"}}}, [NOPERM (app)]]
- [{auth: {permissions: {app: "~* +@all"}}}, {auth: {permissions: {app: "~* +@all -del"}}}, [NOPERM (app)]]
- [{auth: {permissions: {app: "~* +get"}}}, {auth: {permissions: {app: "~* +set +get"}}}, [gain permissions (app)]]
- [{auth: {permissions: {app: "~a* +get"}}}, {auth: {permissions: {app: "~b* +get"}}}, [NOPERM, gain]]
- [{auth: {permissions: {app: "~* +get"}}}, {auth: {}}, ["gain permissions (app, default)"]]

# Limits, Service and NetworkPolicy
- - {keyspaceEvents: Egx}
  - {keyspaceEvents: Ex, clientLimits: {maxConnections: 10, idleTimeout: 1m, commandsPerSecond: {default: 5}}}
  - [keyspace events, maxConnections, idle connections, throttled (default)]
- [{}, {service: {port: 6379, announce: "a.example:1"}}, [from 3320 to 6379, other addresses]]
- [{}, {service: {redisCluster: true}}, [refuse cross-slot commands]]
- [{service: {redisCluster: true}}, {}, [clients in cluster mode]]
- [{service: {ipFamilyPolicy: PreferDualStack}}, {}, [second IP family]]
- [{auth: {}}, {auth: {}, service: {type: NodePort}}, [gets an address outside, admits other]]
- [{auth: {}, service: {type: LoadBalancer}}, {auth: {}}, [loses its external address, no longer lists]]
- - {service: {type: LoadBalancer, sourceRanges: [10.0.0.0/8, 11.0.0.0/8]}}
  - {service: {type: LoadBalancer, sourceRanges: [10.0.0.0/8], externalTrafficPolicy: Cluster}}
  - [only the new sourceRanges, no longer lists, externalTrafficPolicy]
- [{}, {network: {sameNamespace: false}}, [no longer lists]]
- [{}, {network: {policy: false}}, [limits who connects, default-deny]]
- [{network: {policy: false}}, {}, [the new NetworkPolicy]]
- [{}, {network: {egress: {enabled: false}}}, ["no longer limits the pods' egress"]]
- [{network: {egress: {rules: [{ports: [{port: 15012}]}]}}}, {}, [less egress]]
- [{}, {network: {egress: {rules: [{}]}}}, [more egress]]
- - {replicas: 0}
  - {replicas: 0, ports: {client: 4000, http: 4100}}
  - [client port changes, port for metrics, from 3320 to 4000]

# Rules
- [{}, {defaultTtl: 1h}, ["deletes data: keys that are written without a TTL"]]
- [{defaultTtl: 1h, maxConcurrentFills: 5}, {}, [stale for longer, more fills]]
- [{rules: [{prefix: "s:", eviction: last, fillWindow: 5s}]}, {}, ["like any others (s:*)", races with a deletion]]
- - {rules: [{prefix: "s:", eviction: last}]}
  - {rules: [{prefix: "s:", eviction: last}, {prefix: "s:a:", serveStale: 1m}]}
  - ["like any others (s:a:*)", "served for longer (s:a:*)"]
- [{rules: [{prefix: "s:", eviction: last}]}, {rules: [{prefix: "", eviction: last}]}, []]
- [{rules: [{prefix: "q:", eviction: never}]}, {rules: [{prefix: "q:", eviction: last}]}, ["lose eviction: never"]]
- [{rules: [{prefix: "q:", eviction: never}]}, {}, ["like any others (q:*)"]]
- [{}, {rules: [{prefix: "q:", eviction: never, maxMemory: 8Mi}]}, [get OOM]]
- - {}
  - {rules: [{prefix: a, maxMemory: 1Mi, jitterPercent: 5, negativeTtl: 1s}, {prefix: b, shadow: true}]}
  - [maxMemory are evicted (a*), jitterPercent, negativeTtl, shadow mode (b*)]
- - {}
  - {rules: [{prefix: a, enabledPercent: 50}, {prefix: b, drill: {percent: 5, until: "2100-01-01T00:00:00Z"}}]}
  - [enabledPercent, a drill]

# Origins and PostgreSQL
- [{origins: [{name: a, port: 8090, url: "http://a"}]}, {}, [stop serving an origin (8090 of a)]]
- [{auth: {}}, {auth: {}, origins: [{name: a, port: 8090, url: "http://a"}]}, [need no password (a)]]
- - {origins: [{name: a, port: 8090, url: "https://a", maxConcurrentRequests: 5}]}
  - {origins: [{name: a, port: 8091, url: "http://a", timeout: 1s, defaultTtl: 1m, ignoreHeaders: [Cookie]}]}
  - [stop serving, without TLS, more requests, status 504, for longer, share their responses]
- [{postgres: {secretName: a, invalidation: {tables: [{name: t, keys: ["t:{id}"]}]}}}, {}, [stay stale (t), races]]
- - {postgres: {secretName: a, invalidation: {tables: [{name: t, keys: ["t:{id}"], tags: ["c:{id}"]}]}}}
  - {postgres: {secretName: a, slotName: b, invalidation: {tables: [{name: t, keys: ["t:{id}"]}]}}}
  - [stay stale (t), "deletes data: the new replication slot"]
- - auth: {}
    postgres:
      secretName: a
      loads: {secretName: b, maxAge: 1s, rows: [{key: "t:{id}", table: s.t, columns: [c], ttl: 1h}]}
  - auth: {}
    postgres: {secretName: a, loads: {secretName: b, rows: [{key: "u:{id}", table: s.t, columns: [c], ttl: 1h}]}}
  - ["loading their row (t:{id})", "are loaded (u:{id})", former maxAge]

# Copies, quorums and isolation
- [{}, {replicas: 2}, []]
- [{}, {replicas: 2, replication: {memberCountQuorum: 1}}, [read-after-write to best-effort, both accept writes]]
- [{}, {mode: single, replicas: 1}, [from 2 to 1, a single member]]
- [{}, {replication: {factor: 1}}, [from 2 to 1, loses the keys of every member]]
- [{replication: {factor: 3, readQuorum: 2, writeQuorum: 2}}, {replication: {factor: 3}}, [in sync, from linearizable]]
- [{}, {replication: {writeQuorum: 2, repairAfter: 1h}}, [higher quorum, waits longer]]
- [{}, {replication: {memberCountQuorum: 3}}, [higher member quorum, survive no failure]]
- [{}, {hotKeys: {nearCacheTtl: 10ms}}, [nearCacheTtl, to bounded-staleness]]
- [{isolation: strict}, {}, [MGET, MULTI without WATCH]]
- [{}, {isolation: transactions}, ["breaks clients: commands that are too large"]]
- [{memory: {eviction: volatile-lru}}, {leaveTimeout: 1s, environment: wan}, [evicted last, handover, noticed later]]
- [{}, {changes: {allowEviction: true}, memory: {maxMemory: 80Mi}}, [even those with, values above 10Mi]]
- [{replicas: 0}, {replicas: 0, mode: disabled}, [every read misses]]
- [{replicas: 0}, {replicas: 0, mode: single, placement: {perNode: true}}, [its own keys]]

# Volumes and placement
- [{storage: {}}, {}, ["deletes data: volumes are deleted", when all pods stop]]
- [{storage: {}, replicas: 0}, {replicas: 2}, [not loaded again, when all pods stop]]
- [{storage: {retention: {whenDeleted: Retain}}}, {}, [when all pods stop]]
- [{storage: {retention: {whenDeleted: Retain}}}, {storage: {}}, [deleted with the CacheCluster]]
- [{storage: {}, replicas: 4}, {storage: {}, replicas: 3}, [the volumes of removed pods]]
- [{storage: {}}, {storage: {restore: lossy, snapshotInterval: 0s, restoreTimeout: 1s}}, [bring back, rarer, given up]]
- [{storage: {restore: lossy}}, {storage: {}}, [starts empty]]
- [{placement: {zoneLabel: zone}}, {placement: {zones: disabled}}, [in one zone]]
- - {placement: {affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: host}]}}}}
  - {}
  - [anti-affinity]
