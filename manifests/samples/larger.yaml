# Five nodes with 2 GiB each, on Kubernetes nodes with a certain label, spread over zones if possible.
apiVersion: cache.mizuya.dev/v1alpha1
kind: CacheCluster
metadata:
  name: larger
  namespace: default
spec:
  replicas: 5
  resources:
    requests:
      cpu: "1"
      memory: 2Gi
    limits:
      memory: 2Gi
  placement:
    nodeSelector:
      example.com/pool: cache
    tolerations:
      - key: example.com/pool
        operator: Equal
        value: cache
        effect: NoSchedule
