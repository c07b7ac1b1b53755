{{- /* The pod of a member. Each change of it restarts the members. */}}
{{- define "decklog.member" }}
{{- $name := include "decklog.name" . }}
{{- $headless := include "decklog.headless" . }}
{{- $client := include "decklog.clientScheme" . }}
{{- $peer := include "decklog.peerScheme" . }}
{{- $peerSecret := ternary (include "decklog.peerSecret" .) "" .Values.tls.peers }}
{{- $peerFiles := ternary "/etc/decklog/" "/etc/decklog/peer-" (empty $peerSecret) }}
{{- $source := (.Values.restore).existingClaim | default "" }}
{{- $backup := .Values.backup -}}
metadata:
  labels: {{- merge (include "decklog.labels" . | fromYaml) (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toYaml | nindent 4 }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "decklog.pod" . | nindent 2 }}
  {{- with include "decklog.serviceAccount" . }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 60 | int }}
  topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
  {{- if .Values.affinity }}
  affinity: {{ toJson .Values.affinity }}
  {{- else }}
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- include "decklog.labels" . | nindent 16 }}
  {{- end }}
  {{- with .Values.initContainers }}
  initContainers: {{ toJson . }}
  {{- end }}
  containers:
    - name: decklog
      {{- include "decklog.container" . | nindent 6 }}
      args:
        - --name=$(POD)
        - --data-dir=/data/data
        - --initial-cluster-state=auto
        - --initial-cluster-service={{ $peer }}://{{ $headless }}:2380
        - --initial-advertise-peer-urls={{ $peer }}://$(POD).{{ $headless }}:2380
        - --advertise-client-urls={{ $client }}://$(POD).{{ $headless }}:2379
        - --listen-peer-urls={{ $peer }}://0.0.0.0:2380
        - --listen-client-urls={{ $client }}://0.0.0.0:2379
        - --listen-metrics-urls=http://0.0.0.0:2381
        - --auto-compaction-mode={{ .Values.compaction.mode }}
        - {{ print "--auto-compaction-retention=" (toJson .Values.compaction.retention | trimAll "\"") | quote }}
        {{- with .Values.compaction.whenFull }}
        - --compact-when-full={{ . }}
        {{- end }}
        {{- range .Values.prefixQuotas }}
        - {{ print "--prefix-quota=" . | quote }}
        {{- end }}
        {{- if .Values.tls.clients }}
        - --cert-file=/etc/decklog/tls.crt
        - --key-file=/etc/decklog/tls.key
        {{- end }}
        {{- if .Values.tls.clientCertificates }}
        - --client-cert-auth
        - --trusted-ca-file=/etc/decklog/ca.crt
        {{- end }}
        {{- if .Values.tls.peers }}
        - --peer-cert-file={{ $peerFiles }}tls.crt
        - --peer-key-file={{ $peerFiles }}tls.key
        - --peer-trusted-ca-file={{ $peerFiles }}ca.crt
        - --peer-client-cert-auth
        # The CA may also sign for others, so a member is known by this name. DNS learns a pod's address too late.
        - --peer-cert-allowed-hostname={{ $headless }}
        - --peer-skip-client-san-verification
        {{- end }}
        {{- if .Values.auth.enabled }}
        - --initial-root-password-file=/etc/decklog/root-password
        {{- end }}
        {{- with include "decklog.backupTarget" . }}
        - {{ print "--backup-to=" . | quote }}
        - {{ print "--backup-keep=" $backup.keep | quote }}
        {{- end }}
        {{- if .Values.takeOver }}
        - --take-over
        {{- end }}
        {{- if .Values.console }}
        - --enable-ui
        {{- end }}
        {{- range .Values.extraArgs }}
        - {{ quote . }}
        {{- end }}
      envFrom:
        - configMapRef: {name: {{ quote $name }}}
        {{- with $backup.s3Secret }}
        - secretRef: {name: {{ quote . }}}
        {{- end }}
      env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- if $backup.keySecret }}
        - {name: ETCD_BACKUP_KEY_FILE, value: /etc/decklog/backup.key}
        {{- end }}
        {{- if $backup.s3CaConfigMap }}
        - {name: AWS_CA_BUNDLE, value: /etc/decklog/s3-ca.crt}
        {{- end }}
        # With these, `kubectl exec POD -- etcdctl` needs no flags, but takes them.
        - {name: DECKLOG_FLAGS_OVERRIDE, value: "true"}
        - {name: ETCDCTL_ENDPOINTS, value: "{{ $client }}://$(POD).{{ $headless }}:2379"}
        {{- if .Values.tls.clients }}
        {{- include "decklog.clientTls" . | indent 8 }}
        {{- end }}
        {{- if .Values.auth.enabled }}
        - {name: ETCDCTL_PASSWORD_FILE, value: /etc/decklog/root-password}
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
      # Ready is a voter in sync, so a rolling update waits for it. Alive needs neither quorum nor data.
      {{- $ready := fromYaml "{httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5}" }}
      {{- $alive := fromYaml "{httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6, terminationGracePeriodSeconds: 30}" }}
      {{- /* A single member needs no delay, but removing it would restart that member. */}}
      {{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "template" "spec" "containers" (list dict) | first }}
      {{- $hasDelay := eq (dig "readinessProbe" "initialDelaySeconds" 0 $installed | int) 30 }}
      {{- if and (semverCompare "<1.34-0" .Capabilities.KubeVersion.Version) (or (gt (int .Values.size) 1) $hasDelay) }}
      {{- /* These versions ignore minReadySeconds when they update parallel pods (kubernetes#119234). */}}
      {{- $_ := set $ready "initialDelaySeconds" 30 }}
      {{- end }}
      readinessProbe: {{ mergeOverwrite $ready (.Values.readinessProbe | default dict) | toJson }}
      livenessProbe: {{ mergeOverwrite $alive (.Values.livenessProbe | default dict) | toJson }}
      # The Service needs a moment until it sends no more clients to a pod that stops.
      {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
      lifecycle: {preStop: {sleep: {seconds: 5}}}
      {{- else }}
      {{- /* These versions have no sleep action, so the program sleeps. */}}
      lifecycle: {preStop: {exec: {command: [decklog, resize, --chart-pre-stop=/data/data]}}}
      {{- end }}
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: files, mountPath: /etc/decklog, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        {{- if $backup.existingClaim }}
        - {name: backup, mountPath: /backup}
        {{- end }}
        {{- if $source }}
        - {name: {{ ternary "backup" "restore" (eq $source $backup.existingClaim) }}, mountPath: /restore, readOnly: true}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
    {{- range .Values.sidecars }}
    - {{ toJson . }}
    {{- end }}
  volumes:
    - name: files
      projected:
        defaultMode: 0440
        sources:
          {{- include "decklog.credentials" . | indent 10 }}
          {{- with $peerSecret }}
          - secret:
              name: {{ quote . }}
              items: [{key: ca.crt, path: peer-ca.crt}, {key: tls.crt, path: peer-tls.crt}, {key: tls.key, path: peer-tls.key}]
          {{- end }}
          {{- with $backup.keySecret }}
          - secret: {name: {{ quote . }}, items: [{key: key, path: backup.key}]}
          {{- end }}
          {{- with $backup.s3CaConfigMap }}
          - configMap: {name: {{ quote . }}, items: [{key: ca.crt, path: s3-ca.crt}]}
          {{- end }}
    - {name: tmp, emptyDir: {}}
    {{- with $backup.existingClaim }}
    - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
    {{- end }}
    {{- if and $source (ne $source $backup.existingClaim) }}
    - {name: restore, persistentVolumeClaim: {claimName: {{ quote $source }}, readOnly: true}}
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
