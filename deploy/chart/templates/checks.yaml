{{- /* The rules between values, which the schema could not explain. */}}
{{- $name := include "decklog.name" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
{{- fail (printf "%q cannot name a StatefulSet and a Service: set fullnameOverride to at most 52 small letters, digits and dashes, beginning with a letter" $name) }}
{{- end }}
{{- if and .Values.tls.existingSecret .Values.tls.issuerRef }}
{{- fail "tls.existingSecret and tls.issuerRef both provide the certificate: set only one" }}
{{- end }}
{{- if and (eq .Values.compaction.mode "revision") (not (regexMatch "^\"?[0-9]+\"?$" (toJson .Values.compaction.retention))) }}
{{- fail "in the mode revision, compaction.retention is a number of revisions: set one, such as 100000" }}
{{- end }}
{{- with .Values.backup }}
{{- if and .to .existingClaim }}
{{- fail "backup.to and backup.existingClaim both name a target: set only one" }}
{{- end }}
{{- if and (or .restore .keySecret .s3Secret .s3CaConfigMap) (not (or .to .existingClaim)) }}
{{- fail "the backup has settings but no target: set backup.to or backup.existingClaim" }}
{{- end }}
{{- end }}
{{- range .Values.extraArgs }}
{{- if regexMatch "^--(name|data-dir|initial-cluster|initial-cluster-state|force-new-cluster|rejoin)(=|$)" . }}
{{- fail (printf "extraArgs has %s, but the members decide that themselves: remove it, and see docs/helm.md for a recovery" .) }}
{{- end }}
{{- end }}
