// Only for the CustomResourceDefinitions in this module. Nothing is built from it.
module mizuya.dev/e2e/kubernetes/prometheus-operator

go 1.26.0

require github.com/prometheus-operator/prometheus-operator v0.93.0
