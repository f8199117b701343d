# A cache for cc-relay, which can't send a password. Only the NetworkPolicy then keeps other pods out.
apiVersion: cache.mizuya.dev/v1alpha1
kind: CacheCluster
metadata:
  name: relay
  namespace: default
spec:
  auth:
    allowAnonymous: true
