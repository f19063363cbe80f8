{{- /*
  remove voters --> Helm changes the StatefulSet --> add voters --> finalize

  All jobs have one name. So each ends an earlier one that Helm has stopped waiting for.
*/ -}}
{{- $name := include "crema.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $domain := printf "%s-headless.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain }}
{{- $addresses := list }}
{{- range until 3 }}
{{- $addresses = append $addresses (printf "%s://%s-%d.%s:8080" (ternary "https" "http" $.Values.tls.required) $name . $domain) }}
{{- end }}
{{- $at := print "--http-addr=" (join "," $addresses) }}
{{- $voters := printf "crema voters set %s --wait %s" (seq $replicas) $at }}

{{- /* A change that removes no pod must also work while the cluster is down. A rollback can look only in DNS. */}}
{{- $shrink := print $voters " --remove-only" }}
{{- $hasMore := printf "[ $pods -gt %d ] || getent hosts %s-%d.%s" $replicas $name $replicas $domain }}
{{- $command := printf "pods=`getent ahosts %s | grep -c STREAM` && if %s; then %s; fi" $domain $hasMore $shrink }}
{{- $jobs := list (dict "hooks" "pre-rollback" "command" $command) }}
{{- if gt (lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int) $replicas }}
{{- $jobs = append $jobs (dict "hooks" "pre-upgrade" "command" $shrink) }}
{{- else if lookup "batch/v1" "Job" .Release.Namespace (print $name "-job") }}
{{- $jobs = append $jobs (dict "hooks" "pre-install,pre-upgrade" "command" "true") }}
{{- end }}
{{- $after := list }}
{{- if gt $replicas 3 }}
{{- $after = append $after $voters }}
{{- end }}
{{- if eq .Values.finalize (include "crema.tag" .) }}
{{- $after = concat $after (list (print "crema upgrade wait " $at) (print "crema upgrade finalize " $at)) }}
{{- end }}
{{- with $after }}
{{- $jobs = append $jobs (dict "hooks" "post-install,post-upgrade,post-rollback" "command" (join " && " .)) }}
{{- end }}

{{- range $job := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-job
  annotations:
    helm.sh/hook: {{ $job.hooks }}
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
