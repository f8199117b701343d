# A member with default settings. Its peers name the client port instead of 3322, a common mistake that the log points
# out.
cache:
  mode: ha
  olric:
    embedded: true
    bind_addr: "0.0.0.0:3320"
    peers: ["cc-relay-2:3320", "cc-relay-3:3320"]
    dmap_name: "cc-relay"
