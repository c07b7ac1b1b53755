{{- /*
Runs before the StatefulSet changes. It refuses a change that does not fit the record, or whose restarts would cost the
quorum. Then it tells the cluster its size, because members must leave while their pods still run.
kubectl knows no hooks. There, this is an ordinary Job that only resizes, and the value `pods` keeps the pods running.
*/}}
{{- $name := include "decklog.name" . }}
{{- $hook := .Values.hook | default dict }}
{{- $isHook := ne (include "decklog.deployedBy" .) "kubectl" }}
{{- $record := include "decklog.record" . | fromJson }}
{{- $installed := include "decklog.installed" . | fromJson }}
{{- $scheme := $installed.settings.clientScheme | default (include "decklog.clientScheme" .) }}

{{- $size := toString .Values.size }}
{{- $isResize := ne $size (dig "metadata" "annotations" "decklog/size" $size (lookup "v1" "ConfigMap" .Release.Namespace $name)) }}
{{- /* A Job that is left may have stored another size. */}}
{{- $wasInterrupted := ne $size (dig "metadata" "annotations" "decklog/size" $size (lookup "batch/v1" "Job" .Release.Namespace (print $name "-resize"))) }}
{{- $isNeeded := or $isResize $wasInterrupted (not $record.pods) (ne (omit $record "revision" | toJson) (omit $installed "revision" | toJson)) -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "decklog.metadata" . | nindent 2 }}
  {{- if $isHook }}
  name: {{ $name }}-resize
  annotations:
    decklog/size: {{ quote $size }}
    helm.sh/hook: pre-rollback{{ if $isNeeded }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
  {{- else }}
  # A Job cannot change.
  name: {{ $name }}-size-{{ list .Values .Chart.Version | toJson | sha256sum | trunc 5 }}
  {{- end }}
spec:
  backoffLimit: {{ ternary 0 6 $isHook }}
  {{- if $isHook }}
  # Helm leaves this Job when it gives up. If its pod could start much later, it would resize for a failed upgrade.
  activeDeadlineSeconds: {{ $hook.activeDeadlineSeconds | default 300 | int }}
  {{- end }}
  # A finished Job that kubectl finds would not run again when its size returns.
  ttlSecondsAfterFinished: {{ ternary 86400 0 $isHook }}
  template:
    metadata:
      # With the members' labels, the services would lead to this pod.
      {{- $labels := merge (dict "decklog/resize" $name) ($hook.podLabels | default dict) (.Values.podLabels | default dict) (.Values.commonLabels | default dict) }}
      labels: {{- omit $labels "app.kubernetes.io/instance" | toYaml | nindent 8 }}
      annotations: {{ $hook.podAnnotations | default dict | toJson }}
    spec:
      {{- include "decklog.pod" . | nindent 6 }}
      {{- /* An account that the chart creates may not exist yet. */}}
      {{- if and .Values.serviceAccountName (not (.Values.serviceAccount).create) }}
      serviceAccountName: {{ quote .Values.serviceAccountName }}
      {{- end }}
      {{- /* The rest of the affinity spreads the members, and could leave no node for this pod. */}}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: resize
          {{- include "decklog.container" . | nindent 10 }}
          args:
            - resize
            - {{ ternary $size "$(SIZE)" $isHook | quote }}
            - --wait=removals
            - --timeout=4m
            - --dial-timeout=10s
            - --command-timeout=15s
            {{- if .Values.auth.enabled }}
            - --password-file=/etc/decklog/root-password
            {{- end }}
          env:
            - {name: ETCDCTL_ENDPOINTS, value: "{{ $scheme }}://{{ include "decklog.service" . }}:2379"}
            {{- if or .Values.tls.clients .Values.tls.peers }}
            {{- include "decklog.clientTls" . | indent 12 }}
            {{- end }}
            {{- if $isHook }}
            {{- $_ := set $record "confirmed" (include "decklog.confirmed" . | fromYamlArray | default list) }}
            - name: DECKLOG_CHART_WANTED
              value: {{ set $record "refusals" (include "decklog.refusals" . | fromJson) | toJson | quote }}
            - name: DECKLOG_CHART_INSTALLED
              valueFrom: {configMapKeyRef: {name: {{ include "decklog.recordName" . | quote }}, key: record, optional: true}}
            - {name: DECKLOG_CHART_READY_HOST, value: {{ include "decklog.readyHost" . | quote }}}
            - name: DECKLOG_CHART_MEMBERS
              valueFrom: {configMapKeyRef: {name: {{ quote $name }}, key: ETCD_INITIAL_CLUSTER, optional: true}}
            {{- else }}
            # The late attempt of an earlier Job must not bring back its size.
            - {name: SIZE, valueFrom: {configMapKeyRef: {name: {{ quote $name }}, key: DECKLOG_SIZE}}}
            {{- end }}
          {{- $resources := fromYaml "{requests: {cpu: 50m, memory: 32Mi}, limits: {memory: 128Mi}}" }}
          {{- with ((.Values.resources).limits).cpu }}
          {{- /* A quota may require this limit. */}}
          {{- $_ := set $resources.limits "cpu" "100m" }}
          {{- end }}
          resources: {{ $hook.resources | default $resources | toJson }}
          volumeMounts: [{name: files, mountPath: /etc/decklog, readOnly: true}]
      volumes:
        - name: files
          projected:
            defaultMode: 0440
            sources:
              {{- /* The change may be about to create these Secrets. */}}
              {{- range include "decklog.credentials" . | fromYamlArray }}
              - secret: {{ set .secret "optional" $isHook | toJson }}
              {{- end }}
