{{- /*
`helm upgrade --reuse-values` keeps the defaults of the installed chart. So each value that 0.3.0 lacks may be missing,
and is read as `(.Values.group).name`, or with its default.
*/}}
{{- define "decklog.name" }}{{ .Values.fullnameOverride | default .Release.Name }}{{ end }}

{{- /* The hosts of the services. A member's host is its name, followed by the second one. */}}
{{- define "decklog.service" }}{{ include "decklog.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}{{ end }}
{{- define "decklog.headless" }}{{ include "decklog.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}{{ end }}
{{- /* Without the last dot, a timeout of DNS would look like a name without an address. */}}
{{- define "decklog.readyHost" }}{{ include "decklog.name" . }}-ready.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}.{{ end }}

{{- define "decklog.clientScheme" }}{{ ternary "https" "http" .Values.tls.clients }}{{ end }}
{{- define "decklog.peerScheme" }}{{ ternary "https" "http" .Values.tls.peers }}{{ end }}
{{- define "decklog.tlsSecret" }}{{ .Values.tls.existingSecret | default (print (include "decklog.name" .) "-tls") }}{{ end }}
{{- define "decklog.rootSecret" }}{{ .Values.auth.existingSecret | default (print (include "decklog.name" .) "-root") }}{{ end }}

{{- /*
The Secret with the members' own CA. It is empty if they share the certificate for clients: that of the user, or one that
the chart 0.4.0 or earlier has generated. A restarted member with a new CA could not reach the others.
*/}}
{{- define "decklog.peerSecret" }}
{{- $generated := print (include "decklog.name" .) "-tls-peers" }}
{{- if .Values.tls.peerSecret }}{{ .Values.tls.peerSecret }}
{{- else if or .Values.tls.existingSecret .Values.tls.issuerRef }}
{{- else if lookup "v1" "Secret" .Release.Namespace $generated | dig "metadata" "annotations" "decklog/serial" "" }}{{ $generated }}
{{- else if not (lookup "v1" "Secret" .Release.Namespace (include "decklog.tlsSecret" .)) }}{{ $generated }}
{{- end }}
{{- end }}

{{- define "decklog.serviceAccount" }}
{{- if .Values.serviceAccountName }}{{ .Values.serviceAccountName }}
{{- else if (.Values.serviceAccount).create }}{{ include "decklog.name" . }}
{{- end }}
{{- end }}

{{- define "decklog.backupTarget" }}
{{- if .Values.backup.to }}{{ .Values.backup.to }}
{{- else if .Values.backup.existingClaim }}/backup/{{ include "decklog.name" . }}
{{- end }}
{{- end }}

{{- define "decklog.deployedBy" }}{{ .Values.deployedBy | default "helm" }}{{ end }}

{{- /* Empty if the chart is only rendered, or its namespace does not exist yet. Every namespace has this ConfigMap. */}}
{{- define "decklog.seesNamespace" }}{{ if lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt" }}true{{ end }}{{ end }}

{{- /* The labels of all objects, and the selector of the members. They have no version, because a selector cannot change. */}}
{{- define "decklog.labels" -}}
app.kubernetes.io/name: decklog
app.kubernetes.io/instance: {{ include "decklog.name" . | quote }}
{{- end }}

{{- define "decklog.metadata" -}}
namespace: {{ quote .Release.Namespace }}
labels: {{- merge (include "decklog.labels" . | fromYaml) (.Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- end }}

{{- /* The rest is common to the members and the hook. */}}
{{- define "decklog.pod" -}}
automountServiceAccountToken: false
# A service named etcd would add variables that look like flags.
enableServiceLinks: false
{{- $context := .Values.podSecurityContext | default dict }}
{{- if .Values.openShift }}
{{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" }}
{{- end }}
securityContext: {{- toYaml $context | nindent 2 }}
{{- $secrets := .Values.imagePullSecrets | default list }}
{{- range (.Values.global).imagePullSecrets }}
{{- $secrets = append $secrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- with $secrets }}
imagePullSecrets: {{ uniq . | toJson }}
{{- end }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "decklog.container" -}}
{{- $repository := .Values.image.repository }}
{{- with (.Values.global).imageRegistry }}
{{- $registry := print (trimSuffix "/" .) "/" }}
{{- $repository = print $registry (regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" (trimPrefix $registry $repository) "") }}
{{- end -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* The Secrets that a client needs, as sources of a projected volume. The key of the CA is not among them. */}}
{{- define "decklog.credentials" }}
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
{{- end }}

{{- define "decklog.clientTls" }}
- {name: ETCDCTL_CACERT, value: /etc/decklog/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/decklog/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/decklog/tls.key}
{{- end }}
