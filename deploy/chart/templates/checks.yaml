{{- /* The rules between values, which the schema could not explain. */}}
{{- $name := include "decklog.name" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
{{- fail (printf "%q is not a valid StatefulSet and Service name: set fullnameOverride to at most 52 lowercase letters, digits and dashes, beginning with a letter" $name) }}
{{- end }}
{{- if and .Values.tls.existingSecret .Values.tls.issuerRef }}
{{- fail "tls.existingSecret and tls.issuerRef both provide the certificate: set only one" }}
{{- end }}
{{- if and (eq .Values.compaction.mode "revision") (not (regexMatch "^\"?[0-9]+\"?$" (toJson .Values.compaction.retention))) }}
{{- fail "in revision mode, compaction.retention must be a number of revisions, such as 100000" }}
{{- end }}
{{- with .Values.backup }}
{{- if and .to .existingClaim }}
{{- fail "backup.to and backup.existingClaim both specify a target: set only one" }}
{{- end }}
{{- if regexMatch "^ *0*[1-5]?[0-9]([.][0-9]+)? *m *$" .keep }}
{{- fail "in backup.keep, m may mean minutes or months: use min or months" }}
{{- end }}
{{- $restore := $.Values.restore | default dict }}
{{- $target := include "decklog.backupTarget" $ }}
{{- if and (not $target) (or .restore $restore.code (and (or .keySecret .s3Secret .s3CaConfigMap) (not $restore.from))) }}
{{- fail "the backup has settings but no target: set backup.to or backup.existingClaim. For a drill, set restore.from without backup.restore or restore.code" }}
{{- end }}
{{- if and (or $restore.point $restore.existingClaim) (not $restore.from) }}
{{- fail "the restore has no source, so the store would start empty: set restore.from" }}
{{- end }}
{{- if $restore.from }}
{{- $source := $restore.from }}
{{- if eq ($restore.existingClaim | default "") .existingClaim }}
{{- $source = regexReplaceAll "^/restore/" $source "/backup/" }}
{{- end }}
{{- if hasPrefix (print (clean $source) "/") (print (clean $target) "/") }}
{{- fail "this release would write into restore.from: for a drill, change or unset backup.to. To restore the release's own backup, set backup.restore or restore.code instead" }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Values.tls.clientCertificates (not .Values.tls.clients) }}
{{- fail "tls.clientCertificates requires TLS: set tls.clients=true" }}
{{- end }}
{{- if and .Values.tls.peerSecret (not .Values.tls.peers) }}
{{- fail "tls.peerSecret requires TLS: set tls.peers=true" }}
{{- end }}
{{- if and .Values.tls.extraNames .Values.tls.existingSecret }}
{{- fail "the chart cannot add tls.extraNames to tls.existingSecret: add the names to your certificate instead" }}
{{- end }}
{{- if regexMatch "^v?0\\.[1-3]\\." (.Values.image.tag | default "") }}
{{- fail "images before 0.4.0 lack the hook's checks, and ignore expectData and restore.*: clear image.tag or set a newer version" }}
{{- end }}
{{- $tool := include "decklog.deployedBy" . }}
{{- if ne $tool "helm" }}
{{- if .Values.takeOver }}
{{- fail "offline rendering cannot look up etcd's PVCs, so a wrong name would start an empty cluster: migrate with helm install, then render without takeOver" }}
{{- end }}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
{{- fail "each render would generate a new password: set auth.existingSecret" }}
{{- end }}
{{- if and (or .Values.tls.clients .Values.tls.peers) (not (or .Values.tls.existingSecret .Values.tls.issuerRef)) }}
{{- fail "each render would generate a new CA: set tls.existingSecret or tls.issuerRef" }}
{{- end }}
{{- end }}
{{- if and (or .Values.pods (eq $tool "kubectl")) (lt (int .Values.pods) (int .Values.size)) }}
{{- fail (printf "each member needs a pod: set pods to %d. When scaling down, lower pods only after the members have left" (int .Values.size)) }}
{{- end }}
{{- range .Values.extraArgs }}
{{- if regexMatch "^--(name|data-dir|initial-cluster|initial-cluster-state|force-new-cluster|rejoin)(=|$)" . }}
{{- fail (printf "extraArgs contains %s, which is managed automatically: remove it. For recovery procedures, see docs/helm.md" .) }}
{{- end }}
{{- end }}
