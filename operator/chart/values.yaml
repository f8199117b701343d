image:
  # Registry and path of the images `operator` and `node`. Change it to use a mirror: both images come from there.
  registry: localhost/mizuya
  # The default is the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent

# Image for caches that don't set spec.image. The default is the image `node` next to the operator's. Set it if the tag
# above has a digest, such as "0.1.0@sha256:…".
nodeImage: ""

# Secrets with the registry's password, for the operator: [{name: my-registry}]. Caches have spec.imagePullSecrets.
imagePullSecrets: []

# Manage the caches of this namespace only, with a Role instead of a ClusterRole. The default is all namespaces.
watchNamespace: ""

crds:
  # Install and upgrade the CustomResourceDefinition. Helm never deletes it, because all caches would be deleted with
  # it.
  install: true

# Name of the operator's Deployment and roles. The default is mizuya-operator. `fullnameOverride` wins if both are set.
nameOverride: ""
fullnameOverride: ""

# Labels of all objects of the chart, except the CustomResourceDefinition.
commonLabels: {}

serviceAccount:
  create: true
  # The default is the name of the Deployment.
  name: ""
  annotations: {}

rbac:
  # Create the operator's roles and their bindings.
  create: true
  # Add permissions for CacheClusters to Kubernetes' roles `view`, `edit` and `admin`.
  aggregateClusterRoles: true

# Number of operator pods. One is the leader, and another takes over within 15 seconds.
replicaCount: 1
updateStrategy: {}

# Flags of the operator, such as --forbid-external-services, --forbid-egress and --forbid-custom-pods: see SECURITY.md.
extraArgs: []
# Environment variables, such as [{name: RUST_LOG, value: debug}].
extraEnv: []

# No user ID is set, so that the platform can assign one. Otherwise the image's user 65532 applies.
podSecurityContext:
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# Of the operator. Caches have their own in the CacheCluster.
resources:
  requests: {cpu: 200m, memory: 64Mi}
  limits: {memory: 256Mi}
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""

# Objects for the Prometheus Operator and Grafana: see docs/monitoring.md.
monitoring:
  # Namespace of these objects, if Prometheus or Grafana watch only their own. The default is the release's namespace.
  namespace: ""
  # Labels of these objects, by which Prometheus selects them. For kube-prometheus-stack:
  # {release: NAME-OF-ITS-RELEASE}.
  labels: {}
  podMonitors:
    # Scrape the caches and the operator. Alerts and dashboard need the labels that these PodMonitors attach.
    enabled: false
  alerts:
    # A PrometheusRule for all caches that Prometheus scrapes. With several releases, enable it in one.
    enabled: false
    # Labels of every alert, for routing in Alertmanager: {team: platform}.
    labels: {}
    # Where your team reads docs/alerts.md. Each alert then has a `runbook_url` that points to its section.
    runbookUrl: ""
    # Changes by alert name:
    # {MizuyaHighLatency: {threshold: 0.005, for: 5m, severity: critical}, MizuyaHighCpu: {enabled: false}}
    overrides: {}
  dashboard:
    # A ConfigMap for Grafana's dashboard sidecar. With several releases, enable it in one.
    enabled: false
    # Labels by which the sidecar finds the ConfigMap.
    labels: {grafana_dashboard: "1"}
    # For example the sidecar's folder: {grafana_folder: Caches}.
    annotations: {}
