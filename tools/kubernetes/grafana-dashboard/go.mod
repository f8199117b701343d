module mizuya.dev/e2e/kubernetes/grafana-dashboard

go 1.27.0

require github.com/grafana/grafana-foundation-sdk/go v0.0.22
