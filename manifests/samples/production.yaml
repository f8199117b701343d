# A cache for production: a generated password and certificate, CPU of its own, sessions that are evicted last, one pod
# on each Kubernetes node, and connections that stay in their zone. Applications find address, password and CA in the
# Secret production-connection: production-client.yaml is an example.
apiVersion: cache.mizuya.dev/v1alpha1
kind: CacheCluster
metadata:
  name: production
spec:
  replicas: 3
  auth: {}
  tls: {}
  resources:
    requests:
      cpu: 500m
    limits:
      memory: 1Gi
  service:
    # Remove this if most clients run in one zone, or on Kubernetes 1.30.
    trafficDistribution: PreferSameZone
  rules:
    - prefix: "session:"
      eviction: last
  placement:
    affinity:
      podAntiAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                app.kubernetes.io/instance: production
                app.kubernetes.io/component: node
