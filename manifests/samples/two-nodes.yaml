# The smallest cluster that survives the loss of one node. The operator adds an arbiter: a small third pod that only
# votes, so that a network split leaves one side serving.
apiVersion: cache.mizuya.dev/v1alpha1
kind: CacheCluster
metadata:
  name: two-nodes
  namespace: default
spec:
  replicas: 2
