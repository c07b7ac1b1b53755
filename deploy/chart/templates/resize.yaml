{{- /*
Tells the cluster its size before the StatefulSet changes: members must leave while their pods still run.
An upgrade runs it only if the size differs from the installed one, or from that of an interrupted resize.
So other upgrades also work on a cluster that is down.
*/}}
{{- $name := include "decklog.name" . }}
{{- $size := toString .Values.size }}
{{- $hooks := "pre-rollback" }}
{{- range list (lookup "v1" "ConfigMap" .Release.Namespace $name) (lookup "batch/v1" "Job" .Release.Namespace (print $name "-resize")) }}
{{- if ne $size (dig "metadata" "annotations" "decklog/size" $size .) }}
{{- $hooks = "pre-rollback,pre-upgrade" }}
{{- end }}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-resize
  labels: {{- include "decklog.labels" . | nindent 4 }}
  annotations:
    decklog/size: {{ quote $size }}
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 604800
  template:
    metadata:
      # With the members' labels, the services would lead to this pod.
      labels: {{- merge (dict "decklog/resize" $name) .Values.podLabels | toYaml | nindent 8 }}
    spec:
      {{- include "decklog.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: resize
          {{- include "decklog.container" . | nindent 10 }}
          args:
            - resize
            - {{ quote $size }}
            - --wait=removals
            - --timeout=4m
            {{- if .Values.auth.enabled }}
            - --password-file=/etc/decklog/root-password
            {{- end }}
          env:
            - {name: ETCDCTL_ENDPOINTS, value: "{{ include "decklog.clientScheme" . }}://{{ include "decklog.service" . }}:2379"}
            {{- include "decklog.clientTls" . | indent 12 }}
          resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 128Mi}}
          volumeMounts: [{name: files, mountPath: /etc/decklog, readOnly: true}]
      volumes:
        - {{ include "decklog.files" . | indent 10 | trim }}
