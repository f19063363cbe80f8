{{- $name := include "crema.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    app: {{ $name }}
spec:
  serviceName: {{ $name }}-headless
  replicas: {{ .Values.replicas }}
  # Nodes wait for each other, at the first start and after a restart of all. So they must start together.
  # An update deletes one pod at a time, but also while another one is down. The hook preStop makes that safe.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    # Without this, a pod that you delete during an update can return with the old template.
    rollingUpdate:
      partition: 0
  minReadySeconds: 5
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      labels:
        app: {{ $name }}
      {{- /* A new password restarts the pods. So few digits cannot confirm a guess. */}}
      {{- $password := dict "crema/password" (sha256sum .Values.auth.password | trunc 4) }}
      {{- with merge (empty .Values.auth.password | ternary dict $password) .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "crema.pod" . | nindent 6 }}
        # For `crema import`.
        - name: tmp
          emptyDir: {}
        {{- if .Values.monitoring.enabled }}
        - name: metrics
          secret:
            secretName: {{ $name }}-metrics
            defaultMode: 0440
        {{- end }}
      # A stop usually takes little more than 5 s. But preStop waits while the other nodes need this one, and this is
      # the time that you have to repair them: one day.
      terminationGracePeriodSeconds: 86400
      {{- if .Values.onePerMachine }}
      affinity:
        podAntiAffinity:
          # If two of three nodes were on one machine, its failure would stop the cluster.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: {{ $name }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          # Prefer a node in the wrong zone to a pending pod.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: {{ $name }}
      containers:
        - {{ include "crema.container" . | indent 10 | trim }}
            - name: data
              mountPath: /var/lib/crema
            - name: tmp
              mountPath: /tmp
            {{- if .Values.monitoring.enabled }}
            - name: metrics
              mountPath: /etc/crema/metrics
              readOnly: true
            {{- end }}
          {{- if .Values.backup.url }}
          # One node is enough for the periodic backups.
          command: ["sh", "-c", "[ $POD_NAME = {{ $name }}-0 ] || unset CREMA_BACKUP_INTERVAL_S; exec crema start"]
          {{- else }}
          args: ["start"]
          {{- end }}
          {{- with .Values.backup.secretName }}
          envFrom:
            - secretRef:
                name: {{ . }}
          {{- end }}
          # Variables instead of flags, so that `kubectl exec crema-0 -- crema status` finds address and password.
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # Kubernetes sets this label from version 1.35. Without it, all nodes count as one zone.
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- $settings := mergeOverwrite (include "crema.settings" . | fromYaml) .Values.settings }}
            {{- include "crema.variables" $settings | trim | nindent 12 }}
          ports:
            - name: memberlist
              containerPort: 8001
              protocol: TCP
            - name: raft
              containerPort: 9001
              protocol: TCP
            - name: redis
              containerPort: 6379
              protocol: TCP
            - name: redis-cluster
              containerPort: 7379
              protocol: TCP
            - name: http
              containerPort: 8080
              protocol: TCP
          # HTTP starts after the log was read from disk and applied. This may take up to an hour.
          startupProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
            terminationGracePeriodSeconds: 60
          # Checks only the process, because a restart does not repair the network or other nodes.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
            # A node that hangs does not get the whole day. 5 s for preStop, 30 s for CREMA_STOP_GRACE_MS, 10 s for last
            # answers and closing connections, and 15 s of margin.
            terminationGracePeriodSeconds: 60
          # Decides which pods are in the Service. With /readyz, one shard without a leader would remove all of them.
          readinessProbe:
            httpGet:
              path: /servez
              port: http
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            # First waits until every shard has a majority of ready nodes without this one. The node works meanwhile.
            # The pause is for Services, which send new connections to a deleted pod for a short time. After SIGTERM,
            # Crema transfers its leaders itself.
            preStop:
              exec:
                command: ["sh", "-c", "crema probe stop --wait; sleep 5"]
          resources:
            requests:
              cpu: {{ quote .Values.cpu }}
              memory: {{ int .Values.memoryMi }}Mi
            # There is no CPU limit, because a throttled node would miss heartbeats.
            limits:
              memory: {{ int .Values.memoryMi }}Mi
  # Kubernetes keeps these volumes when pods are deleted or the StatefulSet is scaled down.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: {{ .Values.storage.size }}
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
