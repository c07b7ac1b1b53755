{{- if ne (toJson .Values.podDisruptionBudget) "false" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "decklog.name" . | quote }}
  {{- include "decklog.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  {{- if semverCompare ">=1.27-0" .Capabilities.KubeVersion.Version }}
  # A member that is not ready gets no clients from the Service, so it must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- include "decklog.labels" . | nindent 6 }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "decklog.name" . | quote }}
  {{- include "decklog.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "decklog.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "decklog.labels" . | nindent 14 }}
    - ports: [{port: 2379}]
      {{- with .Values.networkPolicy.clientsFrom }}
      from:
        - podSelector: {matchLabels: {decklog/resize: {{ include "decklog.name" $ | quote }}}}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports: [{port: 2381}]
{{- end }}
