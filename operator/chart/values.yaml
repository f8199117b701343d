image:
  # Registry and path of the images `operator` and `node`. Change it to use a mirror: both images come from there.
  registry: localhost/mizuya
  # The default is the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent

# Image for caches that don't set spec.image. The default is the image `node` next to the operator's. Set it if the tag above
# has a digest, such as "0.1.0@sha256:…".
nodeImage: ""

# Secrets with the registry's password, for the operator: [{name: my-registry}]. Caches have spec.imagePullSecrets.
imagePullSecrets: []

# Manage the caches of this namespace only, with a Role instead of a ClusterRole. The default is all namespaces.
watchNamespace: ""

crds:
  # Install and upgrade the CustomResourceDefinition. Helm never deletes it, because all caches would be deleted with it.
  install: true

# Of the operator. Caches have their own in the CacheCluster.
resources:
  requests: {cpu: 200m, memory: 64Mi}
  limits: {memory: 256Mi}
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
