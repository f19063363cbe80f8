{{- $name := include "crema.name" . -}}
# DNS names for the nodes, with one A record per pod. Pods that are not ready are included, because nodes must find
# each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  labels:
    app: {{ $name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: {{ $name }}
  ports:
    - name: memberlist
      port: 8001
      targetPort: memberlist
      protocol: TCP
    - name: raft
      port: 9001
      targetPort: raft
      protocol: TCP
---
# For clients. Every node serves every key, so any pod that passes /servez will do.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    app: {{ $name }}
spec:
  # A client gets a node in its own zone, if one is ready.
  trafficDistribution: PreferClose
  selector:
    app: {{ $name }}
  ports:
    - name: redis
      port: 6379
      targetPort: redis
      protocol: TCP
    # Redis Cluster clients start here, then follow redirects to pods. They must run inside the Kubernetes cluster.
    - name: redis-cluster
      port: 7379
      targetPort: redis-cluster
      protocol: TCP
    {{- with .Values.settings.sentinel_addr }}
    - name: sentinel
      port: {{ splitList ":" . | last }}
      protocol: TCP
    {{- end }}
