{{- $name := include "crema.name" . -}}
{{- $service := .Values.service | default dict -}}
{{- $page := .Values.httpService | default dict -}}
# DNS names for the nodes, with one A record per pod. Pods that are not ready are included, because nodes must find
# each other to become ready.
apiVersion: v1
kind: Service
{{ include "crema.metadata" (dict "root" $ "name" (print $name "-headless")) }}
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
{{ include "crema.metadata" (dict "root" $ "name" $name "labels" $service.labels "annotations" $service.annotations) }}
spec:
  {{- include "crema.fields" (omit $service "labels" "annotations" "port" "nodePort" "appProtocol") | replace "\n" "\n  " }}
  # A client gets a node in its own zone, if one is ready.
  trafficDistribution: PreferClose
  selector:
    app: {{ $name }}
  ports:
    - name: redis
      port: {{ $service.port | default 6379 }}
      {{- include "crema.fields" (pick $service "nodePort" "appProtocol") | replace "\n" "\n      " }}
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
---
# The live page and the API for operators. It is apart, so that a load balancer for clients does not expose it.
apiVersion: v1
kind: Service
{{ include "crema.metadata" (dict "root" $ "name" (print $name "-http") "labels" $page.labels "annotations" $page.annotations) }}
spec:
  {{- include "crema.fields" (omit $page "labels" "annotations" "port" "nodePort" "appProtocol") | replace "\n" "\n  " }}
  # The plots of the page come from one node.
  sessionAffinity: ClientIP
  selector:
    app: {{ $name }}
  ports:
    - name: http
      port: {{ $page.port | default 8080 }}
      {{- include "crema.fields" (pick $page "nodePort" "appProtocol") | replace "\n" "\n      " }}
      targetPort: http
      protocol: TCP
