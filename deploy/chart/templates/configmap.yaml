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
  name: {{ quote $name }}
  {{- include "decklog.metadata" . | nindent 2 }}
  annotations: {decklog/size: {{ quote .Values.size }}}
data:
  DECKLOG_SIZE: {{ quote .Values.size }}
  ETCD_INITIAL_CLUSTER: {{ join "," $members | quote }}
  {{- with .Values.clusterToken }}
  ETCD_INITIAL_CLUSTER_TOKEN: {{ quote . }}
  {{- end }}
  ETCD_RESTORE_FROM_BACKUP: {{ quote .Values.backup.restore }}
  {{- if or .Values.expectData .Values.takeOver (has "--take-over" (.Values.extraArgs | default list)) }}
  ETCD_EXPECT_DATA: "true"
  {{- end }}
  {{- with (.Values.restore).from }}
  ETCD_RESTORE_FROM: {{ quote . }}
  {{- end }}
  {{- with (.Values.restore).point }}
  ETCD_RESTORE_POINT: {{ quote . }}
  {{- end }}
  {{- with (.Values.restore).code }}
  ETCD_ACCEPT_RESTORE: {{ quote . }}
  {{- end }}
  {{- with .Values.resume }}
  ETCD_RESUME: {{ quote . }}
  {{- end }}
  {{- with .Values.continueAlone }}
  ETCD_CONTINUE_ALONE: {{ quote . }}
  {{- end }}
