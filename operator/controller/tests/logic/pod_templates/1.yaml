cc-relay:
  metadata:
    annotations:
      cache.mizuya.dev/settings: 086cc5972f1edec1
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: relay
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).relay-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 256Mi
        requests:
          cpu: 50m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
      - mountPath: /etc/mizuya-users
        name: users
        readOnly: true
    enableServiceLinks: false
    securityContext:
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: relay
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: relay
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: relay
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: relay-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: relay-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
    - name: users
      secret:
        defaultMode: 292
        secretName: relay-password
larger:
  metadata:
    annotations:
      cache.mizuya.dev/settings: ee3deb3231e47fa4
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: larger
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).larger-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 2Gi
        requests:
          cpu: '1'
          memory: 2Gi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
    enableServiceLinks: false
    nodeSelector:
      example.com/pool: cache
    securityContext:
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: larger
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    - effect: NoSchedule
      key: example.com/pool
      operator: Equal
      value: cache
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: larger
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: larger
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: larger-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: larger-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
loads:
  metadata:
    annotations:
      cache.mizuya.dev/settings: 67b592699be27490
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: shop
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).shop-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 256Mi
        requests:
          cpu: 50m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
      - mountPath: /etc/mizuya-users
        name: users
        readOnly: true
      - mountPath: /etc/mizuya-loads
        name: loads
        readOnly: true
    enableServiceLinks: false
    securityContext:
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: shop
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: shop
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: shop
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: shop-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: shop-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
    - name: users
      secret:
        defaultMode: 292
        secretName: shop-users
    - name: loads
      secret:
        defaultMode: 292
        secretName: shop-reader
majority:
  metadata:
    annotations:
      cache.mizuya.dev/settings: ab4b128bd8948cfd
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: majority
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).majority-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 256Mi
        requests:
          cpu: 50m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
    enableServiceLinks: false
    securityContext:
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: majority
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: majority
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: majority
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: majority-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: majority-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
persistent:
  metadata:
    annotations:
      cache.mizuya.dev/settings: 2a84593853c97c9a
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: persistent
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).persistent-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 256Mi
        requests:
          cpu: 50m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
      - mountPath: /var/lib/mizuya
        name: data
    enableServiceLinks: false
    securityContext:
      fsGroup: 65532
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: persistent
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: persistent
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: persistent
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: persistent-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: persistent-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
production:
  metadata:
    annotations:
      cache.mizuya.dev/settings: e2f4911afed894b2
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: production
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    affinity:
      podAntiAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
        - labelSelector:
            matchLabels:
              app.kubernetes.io/component: node
              app.kubernetes.io/instance: production
          topologyKey: kubernetes.io/hostname
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).production-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 1Gi
        requests:
          cpu: 500m
          memory: 1Gi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
      - mountPath: /etc/mizuya-users
        name: users
        readOnly: true
      - mountPath: /etc/mizuya-tls
        name: tls
        readOnly: true
    enableServiceLinks: false
    securityContext:
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: production
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: production
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: production
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: production-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: production-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
    - name: users
      secret:
        defaultMode: 292
        secretName: production-password
    - name: tls
      secret:
        defaultMode: 292
        secretName: production-client-tls
quickstart:
  metadata:
    annotations:
      cache.mizuya.dev/settings: ebe1778de6341f2f
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: quickstart
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).quickstart-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 256Mi
        requests:
          cpu: 50m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
    enableServiceLinks: false
    securityContext:
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: quickstart
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: quickstart
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: quickstart
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: quickstart-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: quickstart-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
two-nodes:
  metadata:
    annotations:
      cache.mizuya.dev/settings: 95b7a62797efefe4
    labels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: two-nodes
      app.kubernetes.io/managed-by: mizuya-operator
      app.kubernetes.io/name: mizuya
  spec:
    automountServiceAccountToken: false
    containers:
    - args:
      - --config
      - /etc/mizuya/settings.yaml
      env:
      - name: POD_NAME
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.name
      - name: POD_NAMESPACE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.namespace
      - name: MIZUYA_MACHINE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: spec.nodeName
      - name: MIZUYA_NAME
        value: $(POD_NAME).two-nodes-peers.$(POD_NAMESPACE).svc
      - name: MIZUYA_ZONE_FILE
        value: /etc/mizuya/zone
      image: node:1
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 5
        timeoutSeconds: 5
      name: node
      ports:
      - containerPort: 3320
        name: redis
        protocol: TCP
      - containerPort: 3322
        name: peer
        protocol: TCP
      - containerPort: 3322
        name: gossip
        protocol: UDP
      - containerPort: 8080
        name: http
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      resources:
        limits:
          memory: 256Mi
        requests:
          cpu: 50m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 60
        httpGet:
          path: /healthz
          port: 8080
        periodSeconds: 1
        timeoutSeconds: 5
      volumeMounts:
      - mountPath: /etc/mizuya
        name: config
        readOnly: true
    enableServiceLinks: false
    securityContext:
      runAsNonRoot: true
      seccompProfile:
        type: RuntimeDefault
    serviceAccountName: two-nodes
    shareProcessNamespace: true
    terminationGracePeriodSeconds: 300
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 30
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 30
    topologySpreadConstraints:
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: two-nodes
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
    - labelSelector:
        matchExpressions:
        - key: cache.mizuya.dev/surge
          operator: DoesNotExist
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/instance: two-nodes
          app.kubernetes.io/managed-by: mizuya-operator
          app.kubernetes.io/name: mizuya
      maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
    volumes:
    - name: config
      projected:
        defaultMode: 292
        sources:
        - configMap:
            items:
            - key: settings.yaml
              path: settings.yaml
            name: two-nodes-settings
        - secret:
            items:
            - key: ca.crt
              path: security/ca.crt
            - key: tls.crt
              path: security/tls.crt
            - key: tls.key
              path: security/tls.key
            - key: gossip.key
              path: security/gossip.key
            name: two-nodes-security
        - downwardAPI:
            items:
            - fieldRef:
                apiVersion: v1
                fieldPath: metadata.annotations['cache.mizuya.dev/zone']
              path: zone
