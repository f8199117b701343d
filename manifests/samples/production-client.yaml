# An application of the cache in production.yaml, for the same namespace. Copy `env`, `volumeMounts` and `volumes` into
# your own Deployment: docs/frameworks.md has the matching lines for each framework. This one counts with redis-cli:
#
#   kubectl logs deployment/production-client
apiVersion: apps/v1
kind: Deployment
metadata:
  name: production-client
spec:
  selector:
    matchLabels:
      app: production-client
  template:
    metadata:
      labels:
        app: production-client
    spec:
      containers:
        - name: client
          image: docker.io/library/redis:8-alpine
          command:
            - sh
            - -c
            - |
              while sleep 5; do
                redis-cli --no-auth-warning -u "$REDIS_URL" --cacert /etc/cache/ca.crt incr visits
              done
          env:
            # The address and the password: rediss://default:PASSWORD@production.NAMESPACE.svc:3320
            - name: REDIS_URL
              valueFrom:
                secretKeyRef:
                  name: production-connection
                  key: uri
          volumeMounts:
            # Without the CA in /etc/cache/ca.crt, clients reject the cache's certificate.
            - name: cache
              mountPath: /etc/cache
              readOnly: true
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
      volumes:
        - name: cache
          secret:
            secretName: production-connection
