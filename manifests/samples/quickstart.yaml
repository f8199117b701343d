# Three nodes, two copies of each key. Clients find the address and password in the Secret quickstart-connection.
apiVersion: cache.mizuya.dev/v1alpha1
kind: CacheCluster
metadata:
  name: quickstart
  namespace: default
spec:
  replicas: 3
  replication:
    factor: 2
