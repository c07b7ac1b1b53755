{{- if ne (include "decklog.deployedBy" .) "kubectl" }}
# The next upgrade or rollback is compared with this.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "decklog.recordName" . | quote }}
  {{- include "decklog.metadata" . | nindent 2 }}
data:
  record: {{ include "decklog.record" . | quote }}
{{- end }}
