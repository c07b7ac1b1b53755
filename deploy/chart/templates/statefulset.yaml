{{- $name := include "decklog.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  {{- include "decklog.metadata" . | nindent 2 }}
  annotations: {decklog/pods: {{ (include "decklog.record" . | fromJson).pods | quote }}}
spec:
  replicas: {{ .Values.pods | default .Values.size }}
  serviceName: {{ $name }}-headless
  # No member becomes ready alone.
  podManagementPolicy: Parallel
  # DNS may give some members a pod's old address for this long. Until then, the next pod must not stop.
  minReadySeconds: 30
  {{- if .Values.manualRestarts }}
  updateStrategy: {type: OnDelete}
  {{- else }}
  # These are the defaults. OnDelete needs them removed, and Helm removes only what it has set.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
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
