module mizuya.dev/e2e/kubernetes/pause

go 1.27.0
