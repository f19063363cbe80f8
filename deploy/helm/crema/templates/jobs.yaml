{{- /*
  shrink:  moves the replicas away --> Helm changes the StatefulSet --> grow: moves replicas to new pods --> finalize
*/ -}}
{{- $name := include "crema.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $addresses := list }}
{{- range until 3 }}
{{- $host := printf "%s-%d.%s-headless.%s.svc.%s" $name . $name $.Release.Namespace $.Values.clusterDomain }}
{{- $addresses = append $addresses (printf "%s://%s:8080" (ternary "https" "http" $.Values.tls.required) $host) }}
{{- end }}
{{- $at := print "--http-addr=" (join "," $addresses) }}
{{- $voters := printf "crema voters set %s --wait %s" (seq $replicas) $at }}

{{- /* An upgrade that removes no pod must also work while the cluster is down. A rollback cannot look first. */}}
{{- $present := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) | int }}
{{- $hooks := ternary "pre-upgrade,pre-rollback" "pre-rollback" (gt $present $replicas) }}
{{- $jobs := list (dict "name" "shrink" "hooks" $hooks "command" (print $voters " --remove-only")) }}
{{- if gt $replicas 3 }}
{{- $jobs = append $jobs (dict "name" "grow" "hooks" "post-install,post-upgrade,post-rollback" "command" $voters) }}
{{- end }}
{{- if eq (toString .Values.finalize) (include "crema.tag" .) }}
{{- $command := printf "crema upgrade wait %s && crema upgrade finalize %s" $at $at }}
{{- $jobs = append $jobs (dict "name" "finalize" "hooks" "post-upgrade" "command" $command) }}
{{- end }}

{{- range $order, $job := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $job.name }}
  annotations:
    helm.sh/hook: {{ $job.hooks }}
    helm.sh/hook-weight: {{ quote $order }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        app: {{ $name }}-job
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      {{- include "crema.pod" $ | nindent 6 }}
      containers:
        - {{ include "crema.container" $ | indent 10 | trim }}
          command: ["sh", "-c", {{ quote $job.command }}]
          env:
            {{- include "crema.variables" (include "crema.login" $ | fromYaml) | trim | nindent 12 }}
          resources:
            requests: { cpu: 10m, memory: 64Mi }
            limits: { memory: 128Mi }
{{- end }}
