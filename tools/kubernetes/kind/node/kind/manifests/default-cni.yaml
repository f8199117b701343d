# kind creates what stands here. The nodes made their network themselves, when they started.
apiVersion: v1
kind: ConfigMap
metadata:
  name: node-network
  namespace: kube-system
data:
  made-by: /usr/local/bin/node-network on each node
