# The defaults of the chart 0.3.0, for tests/deploy/chart.sh.
size: 3
fullnameOverride: ""
clusterDomain: cluster.local
image:
  repository: decklog
  tag: ""
  pullPolicy: IfNotPresent
volume:
  size: 8Gi
  storageClass: ""
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}
tls:
  clients: true
  peers: true
  serial: 1
  issuerRef: {}
  existingSecret: ""
auth:
  enabled: true
  existingSecret: ""
  secretKey: password
backup:
  to: ""
  existingClaim: ""
  keep: 7d
  keySecret: ""
  s3Secret: ""
  s3CaConfigMap: ""
  restore: false
continueAlone: ""
compaction:
  mode: periodic
  retention: 1h
console: false
monitoring:
  serviceMonitor: false
  alerts: false
  labels: {}
networkPolicy:
  enabled: true
  clientsFrom: []
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
affinity: {}
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
serviceAccountName: ""
imagePullSecrets: []
