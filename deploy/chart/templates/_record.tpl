{{- /*
The record describes an installed release, so that the next change can be compared with it.
An upgrade does so in changes.yaml. A rollback renders nothing, and Argo CD looks nothing up, so the hook does it there.
*/}}

{{- /* The name does not depend on values. The path tells several subcharts of one release apart. */}}
{{- define "decklog.recordName" }}{{ .Release.Name }}-decklog-{{ sha256sum .Template.BasePath | trunc 6 }}{{ end }}

{{- define "decklog.record" }}
{{- $pod := include "decklog.member" . | fromYaml }}
{{- $settings := include "decklog.settingsOfPod" $pod | fromYaml }}
{{- $_ := set $settings "name" (include "decklog.name" .) }}
{{- $_ := set $settings "volumeSize" .Values.volume.size }}
{{- $_ := set $settings "storageClass" (.Values.volume.storageClass | default "_default") }}
{{- $_ := set $settings "issuer" (and .Values.tls.peers (.Values.tls.issuerRef).name | default "_none") }}
{{- $_ := set $settings "source" ((.Values.restore).from | default "_none") }}
{{- $_ := set $settings "backupTarget" (coalesce .Values.backup.to .Values.backup.existingClaim "_none") }}
{{- if .Values.auth.enabled }}
{{- $_ := set $settings "rootSecret" (printf "%s (entry %s)" (include "decklog.rootSecret" .) .Values.auth.secretKey) }}
{{- end }}
{{- /* Without a digest, no pod restarts. */}}
{{- $pods := ternary (toJson $pod | sha256sum) "" (not .Values.manualRestarts) }}
{{- dict "settings" $settings "pods" $pods "revision" .Release.Revision | toJson }}
{{- end }}

{{- /* Reads the pod instead of the values, because extraArgs and extraEnv count. */}}
{{- define "decklog.settingsOfPod" }}
{{- $member := first .spec.containers }}
{{- $flags := dict }}
{{- range $member.env }}
{{- $_ := set $flags (.name | replace "ETCD_" "--" | replace "_" "-" | lower) (.value | default .valueFrom) }}
{{- end }}
{{- range $member.args }}
{{- $parts := splitn "=" 2 . }}
{{- $_ := set $flags $parts._0 $parts._1 }}
{{- end }}
{{- $peers := get $flags "--listen-peer-urls" }}
clusterDomain: {{ regexReplaceAll "^[^.]*\\.[^.]*\\.svc\\.(.*):2380$" (get $flags "--initial-cluster-service") "${1}" | quote }}
peerScheme: {{ if not (contains "https:" $peers) }}http{{ else if contains "http:" $peers }}both{{ else }}https{{ end }}
clientScheme: {{ ternary "https" "http" (contains "https:" (get $flags "--listen-client-urls")) }}
{{- $isPlain := contains "http:" (get $flags "--listen-client-urls") }}
clientCertificates: {{ if and (get $flags "--trusted-ca-file") (not $isPlain) }}required{{ else }}optional{{ end }}
backup: {{ ternary "saved" "none" (hasKey $flags "--backup-to") }}
{{- /* A setting that one side lacks is not compared, so these may go together with the backup that needed them. */}}
{{- if hasKey $flags "--backup-to" }}
keySecret: {{ ternary "set" "none" (hasKey $flags "--backup-key-file") }}
{{- end }}
{{- if hasPrefix "s3:" (get $flags "--backup-to" | toString) }}
s3Secret: {{ ternary "set" "none" (contains "secretRef" (toJson $member.envFrom)) }}
s3CaConfigMap: {{ ternary "set" "none" (hasKey $flags "aws-ca-bundle") }}
{{- end }}
login: {{ ternary "required" "optional" (hasKey $flags "--initial-root-password-file") }}
{{- /* This is the Secret whose certificate the members show to each other. */}}
{{- range .spec.volumes }}
{{- range $source := ternary (.projected).sources list (eq .name "files") }}
{{- range ($source.secret).items }}
{{- if eq (print "/etc/decklog/" .path) (get $flags "--peer-cert-file" | toString) }}
tlsSecret: {{ quote $source.secret.name }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /*
The installed record. The StatefulSet tells the settings that an earlier chart has not recorded.
There are no settings if the chart is only rendered.
*/}}
{{- define "decklog.installed" }}
{{- $record := lookup "v1" "ConfigMap" .Release.Namespace (include "decklog.recordName" .) }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "decklog.name" .) }}
{{- $settings := dict }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/name" "" $set) "decklog" }}
{{- $settings = include "decklog.settingsOfPod" $set.spec.template | fromYaml }}
{{- if dig "data" "ca.key" "" (lookup "v1" "Secret" .Release.Namespace (include "decklog.tlsSecret" .)) }}
{{- $_ := set $settings "issuer" "_none" }}
{{- end }}
{{- end }}
{{- merge (dig "data" "record" "{}" $record | fromJson) (dict "settings" $settings) | toJson }}
{{- end }}

{{- /* The settings that must equal the installed ones, each with the text of its refusal. */}}
{{- define "decklog.refusals" }}
{{- $wanted := (include "decklog.record" . | fromJson).settings }}
{{- $harmless := dict "clientCertificates" "required" "peerScheme" "both" "backup" "saved" "source" (.Values.restore).from }}
{{- $harmless = merge $harmless (dict "keySecret" "set" "s3Secret" "set" "s3CaConfigMap" "set") }}
{{- $refusals := dict }}
{{- range $setting, $steps := include "decklog.steps" . | fromYaml }}
{{- $value := get $wanted $setting }}
{{- if not (has $value (list "" (get $harmless $setting))) }}
{{- $_ := set $refusals $setting (printf "%s upgrade with --set-string confirm.%s=%s" $steps $setting $value) }}
{{- end }}
{{- end }}
{{- toJson $refusals }}
{{- end }}

{{- /* The settings whose refusal the user has lifted. */}}
{{- define "decklog.confirmed" }}
{{- $wanted := (include "decklog.record" . | fromJson).settings }}
{{- range $setting, $value := .Values.confirm }}
{{- if and $value (eq $value (get $wanted $setting)) }}
- {{ $setting }}
{{- end }}
{{- end }}
{{- end }}

{{- define "decklog.steps" }}
{{- $orphan := printf "run `kubectl --namespace %s delete statefulset %s --cascade=orphan`, which leaves the pods running, and" .Release.Namespace (include "decklog.name" .) }}
name: >-
  The volumes belong to the old name, so the store would start empty. Keep that name in fullnameOverride, or restore a
  snapshot into a second release. To abandon the data,
clusterDomain: >-
  The peer URLs still use the old domain. Only if no pod has ever been ready, delete all pods after an
volumeSize: >-
  Kubernetes cannot change the volumes of a StatefulSet. Expand each PVC, {{ $orphan }}
storageClass: >-
  Kubernetes cannot change the volumes of a StatefulSet. To use the new class for future PVCs, {{ $orphan }}
peerScheme: >-
  The members would be unable to reach each other. Follow "Peer TLS" in docs/helm-move.md. When `etcdctl member list` shows
  only peer URLs with the new scheme,
tlsSecret: >-
  A restarted member and the others may not trust each other. To change only the client-facing certificate, set the old
  Secret in tls.peerSecret. A rollback can reset ca.crt in the generated Secret, so repeat these steps after one.
  To change the peer Secret, add both CAs to ca.crt in both Secrets, wait until each
  member logs "changed certificate files are in use", and
issuer: >-
  With a new CA, members and clients reject each other until all of them trust it.
  If the CA is unchanged, or you accept that outage,
backup: >-
  Backups would stop, and members without data would start empty instead of waiting for a restore. Keep all backup.*
  values, for example with --reset-then-reuse-values. To disable backups,
keySecret: >-
  Without the key, members cannot write to an encrypted backup, so backups would stop. Keep backup.keySecret.
  For an unencrypted backup, choose an empty target, and
s3Secret: >-
  The members would lose their S3 environment variables, so backups could stop. Keep backup.s3Secret. If they have access
  by other means, such as an IAM role,
s3CaConfigMap: >-
  The members may no longer trust the S3 server, so backups could stop. Keep backup.s3CaConfigMap. If that server
  has a certificate from a public CA,
source: &source >-
  No member is ready. Members waiting to restore from the old location could start with empty or stale data. Let them
  restore first. If they already have their data, or should start from the new location,
backupTarget: *source
clientCertificates: >-
  Clients without a certificate would be accepted. Set tls.clientCertificates=true. To accept them,
{{- end }}

{{- /* Kubernetes rewrites quantities, such as 1.5Gi to 1536Mi. It rounds them, too. */}}
{{- define "decklog.megabytes" }}
{{- $units := dict "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 }}
{{- mulf (regexFind "^[0-9.]+" .) (get $units (regexFind "[a-zA-Z]*$" .)) 1e-6 | int64 }}
{{- end }}
