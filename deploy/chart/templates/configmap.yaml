{{- $name := include "decklog.name" . }}
{{- $members := list }}
{{- range until (int .Values.size) }}
{{- $url := printf "%s://%s-%d.%s:2380" (include "decklog.peerScheme" $) $name . (include "decklog.headless" $) }}
{{- $members = append $members (printf "%s-%d=%s" $name . $url) }}
{{- end -}}
# A member reads these variables at its start, and a change restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "decklog.labels" . | nindent 4 }}
  annotations: {decklog/size: {{ quote .Values.size }}}
data:
  ETCD_INITIAL_CLUSTER: {{ join "," $members }}
  ETCD_RESTORE_FROM_BACKUP: {{ quote .Values.backup.restore }}
  {{- with .Values.continueAlone }}
  ETCD_CONTINUE_ALONE: {{ quote . }}
  {{- end }}
