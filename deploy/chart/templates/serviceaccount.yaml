{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "decklog.serviceAccount" . | quote }}
  {{- include "decklog.metadata" . | nindent 2 }}
  annotations: {{ .Values.serviceAccount.annotations | default dict | toJson }}
{{- end }}
