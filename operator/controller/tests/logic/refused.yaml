# CacheClusters that the API server refuses. `refused` is a part of its error message. If `before` is given, the object
# exists with that spec, and `spec` is the change that is refused.
- name: negative-replicas
  spec: {replicas: -3}
  refused: 'replicas must be at least 0'
- name: autoscaling-of-a-single-node
  spec: {mode: single, autoscaling: {maxReplicas: 5}}
  refused: 'autoscaling needs mode ha'
- name: autoscaling-below-the-factor
  spec: {autoscaling: {minReplicas: 1, maxReplicas: 5}}
  refused: 'autoscaling.minReplicas must be at least replication.factor'
- name: autoscaling-with-maximum-below-minimum
  spec: {autoscaling: {maxReplicas: 2}}
  refused: 'autoscaling.maxReplicas must be between minReplicas'
- name: sizing-without-extra-misses
  spec: {sizing: {maxMissesAboveBestPercent: 0}}
  refused: 'sizing.maxMissesAboveBestPercent must be a percentage'
- name: sizing-in-seconds
  spec: {sizing: {shrinkAfter: 30s}}
  refused: 'sizing.shrinkAfter must be at least 1m'
- name: scale-down-with-negative-misses
  spec: {changes: {maxMissIncreasePercent: -1}}
  refused: 'changes.maxMissIncreasePercent must be a percentage'
- name: too-many-replicas
  spec: {replicas: 300, partitions: 1024}
  refused: 'replicas must be at most 256; use several CacheClusters'
- name: a-name-that-is-too-long-for-what-is-built-from-it
  spec: {}
  refused: 'metadata.name may have at most 40 characters'
- name: '1-name-begins-with-a-digit'
  spec: {}
  refused: 'begin with a letter and end with a letter or digit'
- name: name.with-a-dot
  spec: {}
  refused: 'metadata.name becomes the name of a Service'
- name: two-need-three
  spec: {replicas: 2, replication: {memberCountQuorum: 3}}
  refused: 'memberCountQuorum is above replicas so it could never be reached: set it to auto, or raise replicas'
- name: quorum-zero
  spec: {replication: {memberCountQuorum: 0}}
  refused: 'memberCountQuorum must be auto or a number of at least 1'
- name: quorum-most
  spec: {replication: {memberCountQuorum: most}}
  refused: 'memberCountQuorum must be auto or a number of at least 1'
- name: write-above-factor
  spec: {replication: {writeQuorum: 3}}
  refused: 'writeQuorum must be between 1 and replication.factor: lower it or raise the factor'
- name: read-above-factor
  spec: {replication: {readQuorum: 3}}
  refused: 'readQuorum must be between 1 and replication.factor: lower it or raise the factor'
- name: write-zero
  spec: {replication: {writeQuorum: 0}}
  refused: 'writeQuorum must be between 1 and replication.factor'
- name: write-above-replicas
  spec: {replicas: 1, replication: {writeQuorum: 2}}
  refused: 'so no write could succeed: lower it or raise replicas'
- name: read-above-replicas
  spec: {replicas: 1, replication: {readQuorum: 2}}
  refused: 'so no read could succeed: lower it or raise replicas'
- name: nearest-without-replicas
  spec: {replication: {factor: 1, readFrom: nearest}}
  refused: 'readFrom: nearest needs replicas'
- name: nearest-with-a-near-cache
  spec: {replication: {readFrom: nearest}, hotKeys: {nearCacheTtl: 50ms}}
  refused: 'readQuorum above 1 or with hotKeys.nearCacheTtl'
- name: factor-zero
  spec: {replication: {factor: 0}}
  refused: 'replication.factor must be between 1 and 16'
- name: http-is-gossip
  spec: {ports: {http: 3322}}
  refused: 'ports.http must be between 1024 and 65535 and differ from the client port and the gossip port'
- name: http-is-client
  spec: {ports: {http: 3320}}
  refused: 'ports.http must be between 1024 and 65535 and differ from the client port and the gossip port'
- name: client-port-too-high
  spec: {ports: {client: 65535}}
  refused: 'ports.client must be between 1024 and 65533'
- name: client-port-privileged
  spec: {ports: {client: 80}}
  refused: 'ports.client must be between 1024 and 65533'
- name: unknown-environment
  spec: {environment: moon}
  refused: 'supported values: "local", "lan", "wan"'
- name: unknown-mode
  spec: {mode: cluster}
  refused: 'supported values: "single", "ha", "disabled"'
- name: two-times-single
  spec: {mode: single, replicas: 2}
  refused: 'mode single runs one node: leave replicas out or set it to 1'
- name: no-partitions
  spec: {partitions: 0}
  refused: 'partitions must be between replicas and 16384; leave it out for 256'
- name: too-many-partitions
  spec: {partitions: 20000}
  refused: 'partitions must be between replicas and 16384; leave it out for 256'
- name: map-with-space
  spec: {olric: {defaultMap: 'my map'}}
  refused: 'defaultMap must be 1 to 64 letters'
- name: image-with-space
  spec: {image: 'mizuya node'}
  refused: 'image must be a reference such as registry.example/mizuya/node:1.0'
- name: image-empty
  spec: {image: ''}
  refused: 'leave it out for the operator''s default'
- name: leave-soon
  spec: {leaveTimeout: soon}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: leave-too-late
  spec: {leaveTimeout: 10m}
  refused: 'at most 4m, because a pod has 5 minutes to stop'
- name: repair-later
  spec: {replication: {repairAfter: later}}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: restore-later
  spec: {storage: {restoreTimeout: later}}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: memory-lots
  spec: {memory: {maxMemory: lots}}
  refused: 'must be a size with its unit, such as 64Mi or 1.5Gi'
- name: memory-without-unit
  spec: {memory: {maxMemory: '128'}}
  refused: 'must be a size with its unit, such as 64Mi or 1.5Gi'
- name: memory-above-default-limit
  spec: {memory: {maxMemory: 1Gi}}
  refused: 'memory.maxMemory must be below the memory limit'
- name: memory-above-limit
  spec: {memory: {maxMemory: 1Gi}, resources: {limits: {memory: 512Mi}}}
  refused: 'raise resources.limits.memory, or leave maxMemory out'
- name: unknown-log-level
  spec: {logging: {level: verbose}}
  refused: 'supported values: "error", "warn", "info", "debug", "trace"'
- name: unknown-eviction
  spec: {memory: {eviction: fifo}}
  refused: 'supported values: "auto", "lru", "lfu"'
- name: memory-above-request
  spec: {memory: {maxMemory: 1Gi}, resources: {requests: {memory: 512Mi}}}
  refused: 'raise resources.limits.memory, or leave maxMemory out'
- name: request-above-limit
  spec: {resources: {requests: {memory: 1Gi}, limits: {memory: 512Mi}}}
  refused: 'lower the request or raise the limit'
- name: not-a-quantity
  spec: {resources: {limits: {memory: plenty}}}
  refused: 'should match'
- name: ports-changed
  before: {}
  spec: {ports: {client: 4000}}
  refused: 'ports cannot be changed while the cache runs'
- name: mode-changed
  before: {}
  spec: {mode: disabled}
  refused: 'mode cannot be changed'
- name: partitions-changed
  before: {}
  spec: {partitions: 512}
  refused: 'partitions cannot be changed, because they determine where each key is stored'
- name: map-changed
  before: {}
  spec: {olric: {defaultMap: other}}
  refused: 'defaultMap cannot be changed while the cache runs'
- name: lowered-below-quorum
  before: {replicas: 3, replication: {memberCountQuorum: 3}}
  spec: {replicas: 2, replication: {memberCountQuorum: 3}}
  refused: 'set it to auto, or raise replicas'
- name: zone-label-that-is-none
  spec: {placement: {zoneLabel: "it's no label"}}
  refused: 'placement.zoneLabel must be the name of a label such as topology.kubernetes.io/zone'
- name: storage-shrunk
  before: {storage: {size: 2Gi}}
  spec: {storage: {size: 1Gi}}
  refused: 'storage.size is below status.volumeSize'
- name: storage-of-another-class
  before: {storage: {}}
  spec: {storage: {storageClassName: fast}}
  refused: 'storage.storageClassName cannot be changed'
- name: storage-with-another-key
  before: {storage: {encryptionSecretName: one}}
  spec: {storage: {encryptionSecretName: two}}
  refused: 'storage.encryptionSecretName cannot be changed or removed'
- name: no-connections
  spec: {clientLimits: {maxConnections: 0}}
  refused: 'clientLimits.maxConnections must be at least 1'
- name: idle-for-a-while
  spec: {clientLimits: {idleTimeout: a while}}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: pod-network-without-a-prefix
  spec: {service: {redisCluster: true, podNetworks: [10.244.0.0]}}
  refused: 'should match'
- name: pod-networks-of-a-single-redis
  spec: {service: {podNetworks: [10.244.0.0/16]}}
  refused: 'service.podNetworks has no effect'
- name: traffic-distribution-per-node
  spec: {mode: single, placement: {perNode: true}, service: {trafficDistribution: PreferSameZone}}
  refused: 'service.trafficDistribution has no effect with placement.perNode'
- name: traffic-distribution-and-topology-mode
  spec: {service: {trafficDistribution: PreferSameZone, annotations: {service.kubernetes.io/topology-mode: Auto}}}
  refused: 'can override service.trafficDistribution'
- name: keyspace-events-without-a-channel
  spec: {keyspaceEvents: gx}
  refused: 'should match'
- name: default-ttl
  spec: {defaultTtl: a while}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: serve-stale
  spec: {rules: [{serveStale: 1 minute}]}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: fill-timeout
  spec: {rules: [{fillTimeout: 2h}]}
  refused: 'fillTimeout must be a duration from 1ms to 1h'
- name: memory-of-some-keys
  spec: {rules: [{maxMemory: 10 %}]}
  refused: 'must be a size with its unit, such as 64Mi or 1.5Gi'
- name: memory-of-some-keys-without-unit
  spec: {rules: [{maxMemory: '64'}]}
  refused: 'must be a size with its unit, such as 64Mi or 1.5Gi'
- name: jitter
  spec: {rules: [{jitterPercent: 100}]}
  refused: 'jitterPercent must be between 0 and 90'
- name: more-than-all
  spec: {rules: [{enabledPercent: 101}]}
  refused: 'enabledPercent must be between 0 and 100'
- name: compare-none
  spec: {rules: [{compareOneIn: 0}]}
  refused: 'enabledPercent must be between 0 and 100, and compareOneIn at least 1'
- name: drill-without-keys
  spec: {rules: [{drill: {percent: 0, until: '2027-01-31T15:30:00Z'}}]}
  refused: 'drill: percent must be between 1 and 100'
- name: drill-slower-than-clients-wait
  spec: {rules: [{drill: {percent: 1, until: '2027-01-31T15:30:00Z', delay: 11s}}]}
  refused: 'drill: delay must be between 1ms and 10s'
- name: drill-without-a-delay
  spec: {rules: [{drill: {percent: 1, until: '2027-01-31T15:30:00Z', delay: 0s}}]}
  refused: 'drill: delay must be between 1ms and 10s'
- name: stale-for-olric
  spec: {rules: [{map: olric, fillWindow: 5s}]}
  refused: 'database, serveStale, fillWindow, fillTimeout and drill.delay work for Redis clients only'
- name: no-fills
  spec: {maxConcurrentFills: 0}
  refused: 'maxConcurrentFills must be between 1 and 10000'
- name: no-requests
  spec: {origins: [{name: shop, port: 8090, url: 'http://shop', maxConcurrentRequests: 0}]}
  refused: 'origins: maxConcurrentRequests and compareOneIn must be at least 1'
- name: binary-certificate
  spec: {origins: [{name: shop, port: 8090, url: 'https://shop', caCertificate: MIIB}]}
  refused: 'origins: caCertificate must be in PEM format'
- name: warm-cache-without-a-scheme
  spec: {origins: [{name: shop, port: 8090, url: 'https://shop', warmCaches: [cache.eu.example.com]}]}
  refused: 'origins: warmCaches must be addresses'
- name: memory-without-a-unit
  spec: {resources: {limits: {memory: 512}}}
  refused: 'resources.limits.memory must be at least 64Mi'
- name: request-without-a-unit
  spec: {resources: {requests: {memory: 512}}}
  refused: 'resources.requests.memory must be at least 64Mi'
- name: storage-of-no-size
  spec: {storage: {size: a lot}}
  refused: 'must be a size with its unit, such as 64Mi or 1.5Gi'
- name: snapshots-now-and-then
  spec: {storage: {snapshotInterval: sometimes}}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: disabled-with-storage
  spec: {mode: disabled, replicas: 1, storage: {}}
  refused: 'mode disabled stores nothing: leave storage out'
- name: near-cache-for-too-long
  spec: {hotKeys: {nearCacheTtl: 101ms}}
  refused: 'hotKeys.nearCacheTtl must be a duration from 1ms to 100ms'
- name: invalidation-of-a-single-cache
  spec: {mode: single, postgres: {secretName: db, invalidation: {tables: [{name: users, keys: ['user:{id}']}]}}}
  refused: 'postgres works in mode ha only'
- name: invalidation-of-every-key
  spec: {postgres: {secretName: db, invalidation: {tables: [{name: users, keys: ['{id}']}]}}}
  refused: 'each key must begin with a literal prefix'
- name: invalidation-of-tags-by-their-beginning
  spec: {postgres: {secretName: db, invalidation: {tables: [{name: users, tags: ['user:{id}:*']}]}}}
  refused: 'tags must begin with a literal prefix'
- name: slot-with-a-dash
  spec: {postgres: {secretName: db, slotName: my-slot, invalidation: {tables: [{name: users, keys: ['user:{id}']}]}}}
  refused: 'slotName must be 1 to 50 lower-case letters'
- name: origin-timeout-too-long
  spec: {origins: [{name: a, port: 8090, url: 'http://a', timeout: 2h}]}
  refused: 'origins: timeout must be a duration'
- name: origin-error-ttl-below-a-second
  spec: {origins: [{name: a, port: 8090, url: 'http://a', errorTtl: 100ms}]}
  refused: 'origins: errorTtl must be in whole seconds'
- name: origins-at-one-port
  spec: {origins: [{name: a, port: 8090, url: 'http://a'}, {name: b, port: 8090, url: 'http://b'}]}
  refused: 'origins: each needs a unique name'
- name: origin-without-a-scheme
  spec: {origins: [{name: a, port: 8090, url: a.example}]}
  refused: 'and url an address such as http://catalog'
- name: single-with-a-quorum
  spec: {mode: single, replication: {writeQuorum: 2}}
  refused: 'mode single has no quorums'
- name: partitions-changed-with-volumes
  before: {replicas: 0, storage: {}}
  spec: {replicas: 0, storage: {}, partitions: 512}
  refused: 'partitions cannot be changed'
- name: per-node-changed
  before: {mode: single}
  spec: {mode: single, placement: {perNode: true}}
  refused: 'placement.perNode cannot be changed'
- name: per-node-cluster
  spec: {placement: {perNode: true}}
  refused: 'placement.perNode runs independent caches'
- name: per-node-with-copies
  spec: {mode: single, placement: {perNode: true}, replication: {factor: 3}}
  refused: 'placement.perNode keeps one copy of each key'
- name: first-size-below-the-chosen-one
  before: {storage: {}}
  spec: {storage: {size: 500Mi}}
  refused: 'storage.size is below status.volumeSize'
- name: service-port-of-an-origin
  spec: {service: {port: 8090}, origins: [{name: a, port: 8090, url: 'http://a'}]}
  refused: 'service.port must be between 1 and 65535'
- name: source-ranges-of-a-cluster-ip
  spec: {service: {sourceRanges: [10.0.0.0/8]}}
  refused: 'have no effect with this type'
- name: source-range-without-a-length
  spec: {service: {type: LoadBalancer, sourceRanges: [10.0.0.1]}}
  refused: 'service.sourceRanges must be CIDRs'
- name: open-to-everybody
  spec: {service: {type: LoadBalancer}}
  refused: 'service.type would open the cache to everybody'
- name: node-port-without-a-policy
  spec: {service: {type: NodePort, sourceRanges: [10.0.0.0/8]}, network: {policy: false}}
  refused: 'only the NetworkPolicy enforces'
- name: clients-without-a-policy
  spec: {network: {policy: false, clients: [{podSelector: {}}]}}
  refused: 'have no effect without the policy'
- name: database-16
  spec: {rules: [{database: 16}]}
  refused: 'database must be between 0 and 15'
- name: map-of-redis-clients
  spec: {olric: {maps: [{name: db1}]}}
  refused: 'this name is reserved for the keys of Redis clients'
- name: rule-of-a-map
  spec: {rules: [{map: cc-relay}]}
  refused: 'this name is reserved for the keys of Redis clients'
- name: invalidation-of-nothing
  spec: {postgres: {secretName: stream}}
  refused: 'postgres has nothing to watch'
- name: loads-without-auth
  spec: {postgres: {secretName: stream, loads: {secretName: reader, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'loads would let every client read'
- name: loads-for-anonymous-clients
  spec: {auth: {secretName: users, allowAnonymous: true}, postgres: {secretName: stream, loads: {secretName: reader, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'loads would let every client read'
- name: loads-with-the-secret-of-the-stream
  spec: {postgres: {secretName: stream, loads: {secretName: stream, allowAnonymous: true, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'nodes must not get the Secret in postgres.secretName'
- name: max-age-with-two-nodes
  spec: {replicas: 2, replication: {memberCountQuorum: 1}, postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, maxAge: 1s, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'loads.maxAge needs a majority quorum'
- name: max-age-with-a-minority
  spec: {replicas: 4, replication: {memberCountQuorum: 2}, postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, maxAge: 1s, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'loads.maxAge needs a majority quorum'
- name: max-age-too-short
  spec: {postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, maxAge: 100ms, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'loads.maxAge must be a duration'
- name: loads-without-connections
  spec: {postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, maxConnections: 0, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'loads.maxConnections must be between'
- name: loaded-key-with-two-columns
  spec: {postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, rows: [{key: 'user:{a}:{b}', table: public.users, columns: [id], ttl: 1h}]}}}
  refused: 'exactly one column in braces'
- name: loaded-table-without-schema
  spec: {postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, rows: [{key: 'user:{id}', table: users, columns: [id], ttl: 1h}]}}}
  refused: 'table must be a schema and a name'
- name: loaded-rows-without-ttl
  spec: {postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 0s}]}}}
  refused: 'loads: ttl must be a duration'
- name: loaded-key-with-other-columns
  before: {postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, rows: [{key: 'user:{id}', table: public.users, columns: [id], ttl: 1h}]}}}
  spec: {postgres: {secretName: stream, loads: {secretName: reader, allowAnonymous: true, rows: [{key: 'user:{id}', table: public.users, columns: [id, name], ttl: 1h}]}}}
  refused: 'the table and columns of a key cannot be changed'
- name: anonymous-clients-without-permissions
  spec: {auth: {secretName: users, allowAnonymous: true, permissions: {shop: '~* +@all'}}}
  refused: 'set permissions.default'
- name: egress-rules-without-egress
  spec: {network: {egress: {enabled: false, rules: [{ports: [{port: 15012}]}]}}}
  refused: 'network.egress.rules needs'
- name: client-certificates-without-a-ca
  spec: {tls: {requireClientCertificate: true}}
  refused: 'requireClientCertificate needs the CA of your clients'
- name: origin-ttl-with-a-fraction
  spec: {origins: [{name: a, port: 8090, url: 'http://a', defaultTtl: 1d1.5s}]}
  refused: 'origins: defaultTtl must be in whole seconds'
- name: drill-with-a-delay-and-a-limit
  spec: {rules: [{drill: {percent: 1, until: '2027-01-31T15:30:00Z', delay: 1s, maxMissesPerSecond: 5}}]}
  refused: 'drill: maxMissesPerSecond has no effect with delay'
- name: leave-in-a-day
  spec: {leaveTimeout: 1d}
  refused: 'leaveTimeout must be at most 4m'
- name: leave-a-moment-too-late
  spec: {leaveTimeout: 3m60.001s}
  refused: 'leaveTimeout must be at most 4m'
- name: fill-timeout-of-a-day
  spec: {rules: [{fillTimeout: 1d}]}
  refused: 'fillTimeout must be a duration from 1ms to 1h'
- name: units-out-of-order
  spec: {defaultTtl: 30m1h}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: empty-duration
  spec: {defaultTtl: ''}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: ttl-of-posts-in-words
  spec: {origins: [{name: a, port: 8090, url: 'http://a', requestBodies: {ttl: long}}]}
  refused: 'must be a duration such as 500ms, 5s, 1h30m or 14d'
- name: memory-in-thousandths
  spec: {memory: {maxMemory: 128m}}
  refused: 'must be a size with its unit, such as 64Mi or 1.5Gi'
- name: fractional-memory-above-limit
  spec: {memory: {maxMemory: 1.5Gi}, resources: {limits: {memory: 1500Mi}}}
  refused: 'memory.maxMemory must be below the memory limit'
