# docs/helm.md is the manual of this chart.

# The number of members: 1, 3, 5 or 7. Change it with `helm upgrade`, not with `kubectl scale`.
size: 3

# The name of the StatefulSet and of the clients' Service; by default that of the release. It cannot change later.
# Set it if this is a subchart, because the parent's objects may have the name of the release.
fullnameOverride: ""
# The DNS domain of the Kubernetes cluster. It cannot change after the members have formed their cluster.
clusterDomain: cluster.local

image:
  repository: decklog
  tag: "" # by default the version of the chart
  pullPolicy: IfNotPresent

# Each member's volume. Kubernetes refuses later changes.
volume:
  size: 8Gi
  storageClass: "" # by default that of the cluster

# A member keeps within its memory limit. 1Gi is enough for 1.5 million keys.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

tls:
  clients: true
  # The members' URLs are stored in the cluster, so a later change needs the steps in the manual.
  peers: true
  # The chart generates a CA and a certificate, and keeps them. A new number renews the certificate.
  serial: 1
  # Instead: an issuer of cert-manager that provides ca.crt, such as {kind: ClusterIssuer, name: internal}.
  issuerRef: {}
  # Instead: your Secret with ca.crt, tls.crt and tls.key.
  existingSecret: ""

auth:
  # A new cluster gets the user root, and serves no client without a login.
  enabled: true
  # Your Secret with root's password, without a line break at its end. By default, the chart generates one, and keeps it.
  existingSecret: ""
  secretKey: password

backup:
  # Saves every change in s3://BUCKET/PREFIX.
  to: ""
  # Instead: a PersistentVolumeClaim that all members can mount.
  existingClaim: ""
  # How far back a restore can go.
  keep: 7d
  # A Secret whose entry `key` encrypts the backup.
  keySecret: ""
  # A Secret with the variables for S3, such as AWS_ACCESS_KEY_ID.
  s3Secret: ""
  # A ConfigMap whose entry `ca.crt` has the CAs of the S3 server. The image has none.
  s3CaConfigMap: ""
  # Restores the newest moment if all members have lost their data.
  restore: false

# After the loss of a majority: the code from the members' log.
continueAlone: ""

# How much history is kept: a time in the mode `periodic`, or a number in the mode `revision`. 0 keeps all of it.
compaction:
  mode: periodic
  retention: 1h

# Serves the web console at /ui on the client port.
console: false

# Both need the Prometheus operator. The rules cover all clusters of one Prometheus, so enable them in one release.
monitoring:
  serviceMonitor: false
  alerts: false
  labels: {} # those that your Prometheus selects

# Only members reach the peer port. `clientsFrom` is the `from` of a rule for the client port; empty admits all.
networkPolicy:
  enabled: true
  clientsFrom: []

# Further flags of docs/flags.md, such as --quota-backend-bytes=4294967296. They override those of the chart,
# except for the name, the data directory and the flags that decide on membership.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# These go into the pods unchanged. Without an affinity, the members prefer different nodes.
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
