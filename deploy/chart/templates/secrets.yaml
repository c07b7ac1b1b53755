{{- /* Generated Secrets outlive upgrades and the release, as the volumes do: the data has root's password. */}}
{{- $name := include "decklog.name" . }}
{{- $headless := include "decklog.headless" . }}
{{- $short := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := list $headless (print "*." $headless) (include "decklog.service" .) (print $short ".svc") $short $name }}

{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "decklog.rootSecret" .) }}
{{- if and $old (not (hasKey $old.data .Values.auth.secretKey)) }}
{{- fail (printf "the Secret %s has no entry %q: correct auth.secretKey" $old.metadata.name .Values.auth.secretKey) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "decklog.rootSecret" . }}
  labels: {{- include "decklog.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{ quote .Values.auth.secretKey }}: {{ dig "data" .Values.auth.secretKey (randAlphaNum 32 | b64enc) $old }}
{{- end }}

{{- if or .Values.tls.existingSecret (not (or .Values.tls.clients .Values.tls.peers)) }}
{{- else if .Values.tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "decklog.labels" . | nindent 4 }}
spec:
  secretName: {{ include "decklog.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ $name }}-member
  dnsNames: {{ toJson $hosts }}
  usages: [digital signature, key encipherment, server auth, client auth]
{{- else }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "decklog.tlsSecret" .) }}
{{- $data := $old.data }}
{{- /* The certificate has the domain in its names. */}}
{{- $serial := printf "%d/%s" (int .Values.tls.serial) .Values.clusterDomain }}
{{- if ne $serial (dig "metadata" "annotations" "decklog/serial" "" $old) }}
{{- $ca := "" }}
{{- if not $old }}
{{- $ca = genCA (print $name "-ca") 7300 }}
{{- else if hasKey $data "ca.key" }}
{{- $ca = buildCustomCert (get $data "ca.crt") (get $data "ca.key") }}
{{- else }}
{{- fail (printf "the chart has not generated the Secret %s: name it in tls.existingSecret" $old.metadata.name) }}
{{- end }}
{{- $member := genSignedCert (print $name "-member") (list "127.0.0.1") (append $hosts "localhost") 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) "tls.crt" (b64enc $member.Cert) "tls.key" (b64enc $member.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "decklog.tlsSecret" . }}
  labels: {{- include "decklog.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, decklog/serial: {{ quote $serial }}}
type: kubernetes.io/tls
data: {{- toYaml $data | nindent 2 }}
{{- end }}
