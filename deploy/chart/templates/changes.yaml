{{- /* Refuses what cannot work with the objects that are installed, before anything changes. */}}
{{- $name := include "decklog.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $record := include "decklog.record" . | fromJson }}
{{- $installedRecord := include "decklog.installed" . | fromJson }}
{{- $wanted := $record.settings }}
{{- $installed := $installedRecord.settings }}
{{- $confirmed := include "decklog.confirmed" . | fromYamlArray | default list }}
{{- /* Chart 0.3.0 has left no record, so nothing below could be checked. Its StatefulSet may have another name. */}}
{{- if and .Release.IsUpgrade (not $installedRecord.revision) }}
{{- range (lookup "apps/v1" "StatefulSet" $namespace "").items }}
{{- $notes := .metadata.annotations | default dict }}
{{- $isDecklog := eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) "decklog" }}
{{- if and $isDecklog (eq (get $notes "meta.helm.sh/release-name") $.Release.Name) (not (hasKey $notes "decklog/pods")) }}
{{- fail (printf "chart 0.3.0 has installed the StatefulSet %s: upgrade to chart and image 0.8.0 first" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- /* The sources of data may change while the members serve, which the hook checks. */}}
{{- range $setting, $refusal := omit (include "decklog.refusals" . | fromJson) "source" "backupTarget" }}
{{- if and (hasKey $installed $setting) (ne (get $installed $setting) (get $wanted $setting)) (not (has $setting $confirmed)) }}
{{- fail (printf "%s would change from %s to %s. %s" $setting (get $installed $setting) (get $wanted $setting) $refusal) }}
{{- end }}
{{- end }}
{{- range $setting, $value := .Values.confirm }}
{{- if and $value (not (has $setting $confirmed)) }}
{{- fail (printf "confirm.%s is outdated and could allow an unintended change later: clear it with --set-string confirm.%s=" $setting $setting) }}
{{- end }}
{{- end }}

{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- if $set }}
{{- if ne (dig "metadata" "labels" "app.kubernetes.io/name" "" $set) "decklog" }}
{{- fail (printf "the StatefulSet %s belongs to another chart: choose a different fullnameOverride. To migrate from that chart, see docs/helm-move.md" $name) }}
{{- end }}
{{- /* No confirmation helps while the StatefulSet exists. */}}
{{- $claim := (first $set.spec.volumeClaimTemplates).spec }}
{{- $steps := include "decklog.steps" . | fromYaml }}
{{- if ne (include "decklog.megabytes" $claim.resources.requests.storage) (include "decklog.megabytes" $wanted.volumeSize) }}
{{- fail (printf "the StatefulSet has %s volumes. %s upgrade again" $claim.resources.requests.storage $steps.volumeSize) }}
{{- end }}
{{- if ne ($claim.storageClassName | default "_default") $wanted.storageClass }}
{{- fail (printf "the StatefulSet has a different storage class. %s upgrade again" $steps.storageClass) }}
{{- end }}
{{- $pods := dig "metadata" "annotations" "decklog/pods" "" $set }}
{{- with $set.spec.updateStrategy.rollingUpdate }}
{{- if and $.Values.manualRestarts .maxUnavailable }}
{{- $patch := `{"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}` }}
{{- fail (printf "Helm cannot remove the defaults from this StatefulSet's update strategy. Helm 4 will need --force-conflicts to unset manualRestarts. First run: kubectl --namespace %s patch statefulset %s --patch '%s'" $namespace $name $patch) }}
{{- end }}
{{- end }}
{{- /* The hook cannot check restarts after a failed upgrade has written only the record. */}}
{{- $isUnchecked := eq $record.pods ($installedRecord.pods | default "") }}
{{- $ready := int $set.status.readyReplicas }}
{{- if and $isUnchecked $record.pods (ne $record.pods $pods) $ready (lt $ready (int $set.spec.replicas)) }}
{{- fail "restarting the pods could cause quorum loss because a pod is not ready: fix that pod first, or set manualRestarts=true" }}
{{- end }}
{{- end }}

{{- /* A release may lack the right to see other namespaces. There, the members notice a second writer only at a restore. */}}
{{- with .Values.backup.to }}
{{- $writers := list }}
{{- range $other := (lookup "apps/v1" "StatefulSet" $namespace "").items }}
{{- range (first $other.spec.template.spec.containers).args }}
{{- if eq (clean .) (clean (print "--backup-to=" $.Values.backup.to)) }}
{{- $writers = append $writers $other.metadata.name }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $writers (not (has $name $writers)) }}
{{- fail (printf "%s already backs up to %s: change or unset backup.to. To read that backup in a drill, set restore.from" (first $writers) .) }}
{{- end }}
{{- end }}

{{- $movesByFlag := and (has "--take-over" (.Values.extraArgs | default list)) (include "decklog.seesNamespace" .) }}
{{- if and (not $installed) (or .Values.takeOver $movesByFlag) }}
{{- if and (or .Values.takeOver .Values.tls.clients) (eq $wanted.clientCertificates "optional") (not (hasKey .Values.tls "clientCertificates")) }}
{{- fail "etcd's data does not record whether client certificates were required: set tls.clientCertificates to true or false, matching Bitnami's auth.client.enableAuthentication" }}
{{- end }}
{{- $first := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) }}
{{- if and .Values.takeOver (eq (dig "metadata" "labels" "app.kubernetes.io/name" "" $first) "decklog") }}
{{- fail (printf "this chart created PVC data-%s-0, so it contains no etcd data: correct fullnameOverride, or unset takeOver" $name) }}
{{- end }}
{{- range until (int .Values.size) }}
{{- if not (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .)) }}
{{- fail (printf "there is no PVC data-%s-%d in %s to take over: use the namespace, name (fullnameOverride) and size of etcd's StatefulSet. To start an empty cluster, remove takeOver or --take-over" $name . $namespace) }}
{{- end }}
{{- end }}
{{- with lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name (int .Values.size)) }}
{{- fail (printf "PVC %s would be left out, which can cause quorum loss: set size to the number of etcd members. If the PVC's member was removed, delete the PVC" .metadata.name) }}
{{- end }}
{{- end }}
