{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
{{ include "crema.metadata" (dict "root" $ "name" (include "crema.serviceAccount" .) "annotations" .Values.serviceAccount.annotations) }}
{{- end }}
