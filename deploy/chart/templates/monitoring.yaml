{{- $name := include "decklog.name" . }}
{{- $labels := merge (include "decklog.labels" . | fromYaml) (.Values.monitoring.labels | default dict) (.Values.commonLabels | default dict) }}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "decklog.labels" . | nindent 6 }}
  endpoints:
    # Only the headless service has this port, so members that are not ready are scraped, too.
    - port: metrics
      # The alert rules need one job for each cluster, and an instance that outlives the pod's address.
      relabelings:
        - {targetLabel: job, replacement: "{{ .Release.Namespace }}/{{ $name }}"}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "alerts.yaml" | nindent 2 }}
{{- end }}
