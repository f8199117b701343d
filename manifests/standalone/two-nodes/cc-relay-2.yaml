# Node 2 of two. Every setting is explained in ../README.md.
mode: ha
name: cc-relay-2
dmap_name: cc-relay
environment: lan
peers:
  - cc-relay-1:3322 # the other node's gossip port: its client port + 2
replica_count: 2
read_quorum: 1
write_quorum: 1
# Both nodes are needed for any read or write, so this pair survives no failure, and says so when it starts.
# With 1, one node goes on alone, and two that cannot see each other both do. An arbiter or a third node avoids both.
member_count_quorum: 2
leave_timeout: 5s
security:
  dir: /secrets
