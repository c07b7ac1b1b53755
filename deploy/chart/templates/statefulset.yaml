{{- $name := include "decklog.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  {{- include "decklog.metadata" . | nindent 2 }}
  annotations: {decklog/record: {{ include "decklog.recordName" . | quote }}}
spec:
  replicas: {{ .Values.pods | default .Values.size }}
  serviceName: {{ $name }}-headless
  # No member becomes ready alone.
  podManagementPolicy: Parallel
  # DNS may give some members a pod's old address for this long. Until then, the next pod must not stop.
  minReadySeconds: 30
  {{- if .Values.manualRestarts }}
  # Kubernetes adds `rollingUpdate` by itself, and refuses it beside this type.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- end }}
  selector:
    matchLabels: {{- include "decklog.labels" . | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote .Values.volume.size }}}}
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  template: {{- include "decklog.member" . | nindent 4 }}
