# One node for staging, with the values that teams know from other charts.
fullnameOverride: stage
replicas: 1
image: { tag: new, pullPolicy: IfNotPresent }
imagePullSecrets: [registry]
auth: { existingSecret: logins, existingSecretPasswordKey: redis-password, existingSecretClusterKey: nodes }
resources:
  limits: { cpu: 500m, memory: 1.5Gi }
service: { type: NodePort, port: 6380, annotations: { owner: shop } }
serviceAccount: { create: true, annotations: { role: backups } }
commonLabels: { team: shop }
commonAnnotations: { contact: shop }
podLabels: { tier: cache, app: other }
priorityClassName: system-cluster-critical
podSecurityContext: { runAsUser: 1000730000, runAsGroup: 0, fsGroup: 1000730000 }
securityContext: { readOnlyRootFilesystem: false }
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions: [{ key: pool, operator: Exists }]
networkPolicy:
  ingress:
    - from: [{ podSelector: { matchLabels: { app: shop } } }]
  egress: []
env: { LARGE: 10000000 }
extraVolumes: [{ name: more, emptyDir: {} }]
extraVolumeMounts: [{ name: more, mountPath: /more }]
