# `GET user:7` reads the row from PostgreSQL when it misses, and a change of the row invalidates the key. docs/loads.md
# leads through the setup of the database and of the three Secrets.
apiVersion: cache.mizuya.dev/v1alpha1
kind: CacheCluster
metadata:
  name: shop
  namespace: default
spec:
  auth:
    secretName: shop-users
  postgres:
    secretName: shop-database
    loads:
      secretName: shop-reader
      maxAge: 1s
      rows:
      - key: "user:{id}"
        table: public.users
        columns: [id, name, mail]
        ttl: 1h
