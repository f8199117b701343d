# Node 2 of three. Every setting is explained in ../README.md.
mode: ha
name: cc-relay-2
dmap_name: cc-relay
environment: lan
peers: # the other nodes' gossip port: their client port + 2
  - cc-relay-1:3322
  - cc-relay-3:3322
replica_count: 2
read_quorum: 1
write_quorum: 1
member_count_quorum: 2 # one of three may fail
leave_timeout: 5s
security:
  dir: /secrets
