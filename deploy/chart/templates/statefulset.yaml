{{- $name := include "decklog.name" . }}
{{- $headless := include "decklog.headless" . }}
{{- $client := include "decklog.clientScheme" . }}
{{- $peer := include "decklog.peerScheme" . }}
{{- $backup := .Values.backup -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "decklog.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.size }}
  serviceName: {{ $name }}-headless
  # No member becomes ready alone.
  podManagementPolicy: Parallel
  # DNS may give some members a pod's old address for this long. Until then, the next pod must not stop.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "decklog.labels" . | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.volume.size }}}}
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
  template:
    metadata:
      labels: {{- merge (include "decklog.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "decklog.pod" . | nindent 6 }}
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
                  matchLabels: {{- include "decklog.labels" . | nindent 20 }}
      {{- end }}
      containers:
        - name: decklog
          {{- include "decklog.container" . | nindent 10 }}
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
            - --auto-compaction-retention={{ toJson .Values.compaction.retention | trimAll "\"" }}
            {{- if .Values.tls.clients }}
            - --cert-file=/etc/decklog/tls.crt
            - --key-file=/etc/decklog/tls.key
            {{- end }}
            {{- if .Values.tls.peers }}
            - --peer-cert-file=/etc/decklog/tls.crt
            - --peer-key-file=/etc/decklog/tls.key
            - --peer-trusted-ca-file=/etc/decklog/ca.crt
            - --peer-client-cert-auth
            # The CA may also sign for others, so a member is known by this name. DNS learns a pod's address too late.
            - --peer-cert-allowed-hostname={{ $headless }}
            - --peer-skip-client-san-verification
            {{- end }}
            {{- if .Values.auth.enabled }}
            - --initial-root-password-file=/etc/decklog/root-password
            {{- end }}
            {{- if or $backup.to $backup.existingClaim }}
            - {{ print "--backup-to=" ($backup.to | default (printf "/backup/%s" $name)) | quote }}
            - --backup-keep={{ $backup.keep }}
            {{- end }}
            {{- if .Values.console }}
            - --enable-ui
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          envFrom:
            - configMapRef: {name: {{ $name }}}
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
            # With these, `kubectl exec POD -- etcdctl` needs no flags.
            - {name: ETCDCTL_ENDPOINTS, value: "{{ $client }}://$(POD).{{ $headless }}:2379"}
            {{- include "decklog.clientTls" . | indent 12 }}
            {{- if .Values.auth.enabled }}
            - {name: ETCDCTL_USER, value: root}
            - name: ETCDCTL_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ include "decklog.rootSecret" . | quote }}, key: {{ quote .Values.auth.secretKey }}}}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Ready is a voter in sync, so a rolling update waits for it. Alive needs neither quorum nor data.
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          # The Service needs a moment until it sends no more clients to a pod that stops.
          lifecycle: {preStop: {sleep: {seconds: 3}}}
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: files, mountPath: /etc/decklog, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $backup.existingClaim }}
            - {name: backup, mountPath: /backup}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {{ include "decklog.files" . | indent 10 | trim }}
        - {name: tmp, emptyDir: {}}
        {{- with $backup.existingClaim }}
        - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
