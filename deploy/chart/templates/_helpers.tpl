{{- define "decklog.name" }}{{ .Values.fullnameOverride | default .Release.Name }}{{ end }}

{{- /* The hosts of the two services. A member's host is its name, followed by the second one. */}}
{{- define "decklog.service" }}{{ include "decklog.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}{{ end }}
{{- define "decklog.headless" }}{{ include "decklog.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}{{ end }}

{{- define "decklog.clientScheme" }}{{ ternary "https" "http" .Values.tls.clients }}{{ end }}
{{- define "decklog.peerScheme" }}{{ ternary "https" "http" .Values.tls.peers }}{{ end }}
{{- define "decklog.tlsSecret" }}{{ .Values.tls.existingSecret | default (print (include "decklog.name" .) "-tls") }}{{ end }}
{{- define "decklog.rootSecret" }}{{ .Values.auth.existingSecret | default (print (include "decklog.name" .) "-root") }}{{ end }}

{{- /* The labels of all objects, and the selector of the members. They have no version, because a selector cannot change. */}}
{{- define "decklog.labels" -}}
app.kubernetes.io/name: decklog
app.kubernetes.io/instance: {{ include "decklog.name" . | quote }}
{{- end }}

{{- /* The rest is common to the members and the hook. */}}
{{- define "decklog.pod" -}}
automountServiceAccountToken: false
# A service named etcd would add variables that look like flags.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" "imagePullSecrets" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "decklog.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* All Secrets as files of one folder. The key of the CA is not among them. */}}
{{- define "decklog.files" -}}
name: files
projected:
  defaultMode: 0440
  sources:
    {{- if or .Values.tls.clients .Values.tls.peers }}
    - secret:
        name: {{ include "decklog.tlsSecret" . | quote }}
        items: [{key: ca.crt, path: ca.crt}, {key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
    {{- end }}
    {{- if .Values.auth.enabled }}
    - secret:
        name: {{ include "decklog.rootSecret" . | quote }}
        items: [{key: {{ quote .Values.auth.secretKey }}, path: root-password}]
    {{- end }}
    {{- with .Values.backup.keySecret }}
    - secret: {name: {{ quote . }}, items: [{key: key, path: backup.key}]}
    {{- end }}
    {{- with .Values.backup.s3CaConfigMap }}
    - configMap: {name: {{ quote . }}, items: [{key: ca.crt, path: s3-ca.crt}]}
    {{- end }}
{{- end }}

{{- define "decklog.clientTls" }}
{{- if .Values.tls.clients }}
- {name: ETCDCTL_CACERT, value: /etc/decklog/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/decklog/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/decklog/tls.key}
{{- end }}
{{- end }}
