image:
  # No public registry has it. Build deploy/Dockerfile, and push it to yours.
  repository: crema
  # Default: the version of the chart. For a tag or a password of digits, use --set-string.
  tag: ""
  # Such as [{name: registry}].
  pullSecrets: []

# Nodes, at least 3. `helm upgrade` moves the data when this changes. Do not use `kubectl scale`.
# Each key has three copies in any case: that is settings.replicas.
replicas: 3

# Set this to the image's tag after an upgrade, when you will not go back. Only then do new commands work.
finalize: ""

# Memory of each pod. max_memory is three quarters of it, which leaves room for the page cache.
memoryMi: 1024
# There is no limit, because a throttled node would miss heartbeats.
cpu: "1"

# Kubernetes cannot change size and className after the installation.
storage:
  # With false, the data is only in memory, and the volume has only the identity of the cluster.
  onDisk: true
  size: 8Gi
  className: ""

auth:
  # The password of clients and operators, such as that of your Redis. Default: a random one.
  password: ""
  # Your own Secret with the keys cluster-key and password. Without it, the chart creates one, and keeps it.
  existingSecret: ""

# Clients can always use TLS. By default, nodes issue their own certificates, and `crema ca` prints the authority.
tls:
  # Refuses clients without it.
  required: false
  # Your own Secret with tls.crt, tls.key and ca.crt, as from cert-manager. The certificate needs the names of the Service,
  # and *.NAME-headless.NAMESPACE.svc.cluster.local.
  secretName: ""

backup:
  # s3://BUCKET/PATH. The first pod writes the backups. Each release needs a path or a name of its own.
  url: ""
  intervalSeconds: 3600
  keep: 24
  # A new or emptied cluster restores the newest one before it serves. For a drill, also set settings.restore_from.
  restore: false
  # Your own Secret with variables such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
  secretName: ""

# Needs the Prometheus Operator. It gets a user that can only read metrics, from an acl_file.
monitoring:
  enabled: false
  # By which your Prometheus selects monitors and rules.
  labels: {}
  # For alerts: --set-file monitoring.rules=deploy/monitoring/alerts.yaml
  rules: ""
  # As in a PodMonitor. With it, Prometheus uses TLS.
  tlsConfig: {}

# Further settings by their names in crema.sample.toml, such as `eviction: allkeys-lru`. They override those of the chart.
settings: {}

# If two of three nodes share a machine, its failure stops the cluster. To try Crema on one machine, set this to false.
onePerMachine: true
nodeSelector: {}
tolerations: []
podAnnotations: {}
# For a role that may use the bucket.
serviceAccountName: ""
clusterDomain: cluster.local
# For pods that have only IPv6.
ipv6: false
