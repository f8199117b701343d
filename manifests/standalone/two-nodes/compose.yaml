# Two nodes on one machine. MIZUYA_IMAGE is the image of the nodes.
x-node: &node
  image: ${MIZUYA_IMAGE:-localhost/mizuya/node:dev}
  command: ["--config", "/config/node.yaml"]
  depends_on:
    secrets: { condition: service_completed_successfully }
  read_only: true
  cap_drop: [ALL]
  restart: on-failure
  stop_grace_period: 10s # above leave_timeout
  mem_limit: 256m

services:
  secrets: # creates the certificates, the gossip key and the hash seed, then stops
    image: ${MIZUYA_IMAGE:-localhost/mizuya/node:dev}
    command: ["init-secrets", "/secrets", "--name", "cc-relay-1", "--name", "cc-relay-2"]
    volumes: ["secrets:/secrets"]
  cc-relay-1:
    <<: *node
    volumes: ["./cc-relay-1.yaml:/config/node.yaml:ro", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:3320:3320", "127.0.0.1:8080:8080"]
  cc-relay-2:
    <<: *node
    volumes: ["./cc-relay-2.yaml:/config/node.yaml:ro", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:3330:3320", "127.0.0.1:8090:8080"]

volumes:
  secrets:
