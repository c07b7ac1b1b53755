# docs/helm.md is the manual of this chart. The folder examples has values for Milvus, APISIX and Mayastor.

# The number of members: 1, 3, 5 or 7. Change it with `helm upgrade`, not with `kubectl scale`.
size: 3

# What applies the manifests. The last two only render the chart, so they need your own certificate and password.
#   helm      Helm itself, also in a HelmRelease of Flux.
#   argocd    The hook runs before each full sync, and its log explains a refusal. Do not sync single objects.
#             A pull secret or service account of yours must exist before the first sync.
#   kubectl   Also Kustomize, and other tools without hooks. Nothing can refuse a change there: apply one only while
#             all pods are ready, and keep the settings that `confirm` lists.
deployedBy: helm
# The number of pods, which kubectl needs; otherwise 0, for `size`. To grow, raise both. To shrink, lower only `size`.
# Lower `pods` when `etcdctl member list` no longer shows their members. Lowering both at once can cost the quorum:
# then raise `pods` again, and delete no claim.
pods: 0

# An upgrade restarts no pod; each gets its new settings when you delete it. This repairs a member that is down,
# for example for lack of memory, without stopping another one.
manualRestarts: false

# Upgrades and rollbacks refuse to change name, clusterDomain, volumeSize, storageClass, peerScheme, tlsSecret or
# issuer, to end clientCertificates or backup, and to drop the backup's keySecret, s3Secret or s3CaConfigMap.
# The refusal names the steps to take first, and an entry such as {volumeSize: 16Gi}. An entry allows only that value,
# and no rollback. While no member is ready, backupTarget and source (restore.from) must stay, too.
confirm: {}

# Converts the volumes of etcd, as docs/helm-move.md describes. The install is refused if it does not find them.
# While this is set, members whose volumes are all empty wait.
takeOver: false
# If all members are empty and find nothing to restore, they wait instead of starting an empty store (--expect-data).
# Set it for every restore, so that a mistyped backup.to cannot look like a success. It may stay set.
# Members read it when they start, so delete pods that already wait after you have changed it.
expectData: false

# The name of the StatefulSet and of the clients' Service; by default that of the release. It cannot change later.
# Set it if this is a subchart, because the parent's objects may have the name of the release.
fullnameOverride: ""
# The DNS domain of the Kubernetes cluster. It cannot change after the members have formed their cluster.
clusterDomain: cluster.local
# Tells this cluster from others. Give a drill its own. Keep it, because a member that has lost its volume joins with it.
clusterToken: ""

# global.imageRegistry replaces the host in the repository. global.imagePullSecrets are used, too.
image:
  repository: decklog
  tag: "" # by default the version of the chart
  pullPolicy: IfNotPresent

# Each member's volume. The manual shows how to enlarge it.
volume:
  size: 8Gi
  storageClass: "" # by default that of the cluster

# A member keeps within its memory limit. 1Gi is enough for 1.5 million keys.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

tls:
  clients: true
  # Serves only clients with a certificate of a CA in ca.crt. This is off unless set, and a take-over must set it.
  # With `auth`, the certificate's Common Name logs in as that user, so that CA must not sign "root" for others.
  # clientCertificates: true
  # The members' URLs are stored in the cluster, so a later change needs the steps in the manual.
  peers: true
  # The chart generates one CA for clients and another for members, and keeps them. A new number renews their certificates.
  serial: 1
  # Further hosts or addresses in the certificate. It has those of the Services and pods, and localhost.
  extraNames: []
  # Instead: an issuer of cert-manager that provides ca.crt, such as {kind: ClusterIssuer, name: internal}.
  issuerRef: {}
  # Instead: your Secret with ca.crt, tls.crt and tls.key. The certificate must allow client and server use, and have
  # NAME.NAMESPACE.svc.DOMAIN, NAME-headless.NAMESPACE.svc.DOMAIN and *.NAME-headless.NAMESPACE.svc.DOMAIN.
  existingSecret: ""
  # A Secret of the same form, which members use only among themselves. Its CA must sign no clients. Set it together with
  # issuerRef or existingSecret, because their certificate otherwise serves both ports. `serial` does not renew it.
  peerSecret: ""

auth:
  # A new cluster gets the user root, and serves no client without a login. The data keeps that: only
  # `etcdctl auth disable` ends it. If you have added users without it, the upgrade is refused, and names the steps.
  enabled: true
  # Your Secret with root's password, without a line break at its end. By default, the chart generates one, and keeps it.
  existingSecret: ""
  secretKey: password

backup:
  # Saves every change in s3://BUCKET/PREFIX.
  to: ""
  # Instead: a PersistentVolumeClaim that all members can mount. For 7 days, it needs 230,000 inodes, and 1 GB plus
  # 9 times the store plus 1.5 times the bytes written in 8 days: see docs/backup.md.
  existingClaim: ""
  # How far back a restore can go, such as 36h or 7d.
  keep: 7d
  # A Secret whose entry `key` encrypts the backup.
  keySecret: ""
  # A Secret with the variables for S3, such as AWS_ACCESS_KEY_ID and AWS_REGION. For a role, see serviceAccount.
  s3Secret: ""
  # A ConfigMap whose entry `ca.crt` has the CAs of the S3 server, if they are not public ones.
  s3CaConfigMap: ""
  # Restores the newest moment if all members have lost their data. If the backup is empty, see expectData.
  restore: false

# Other data to begin with. These act only while all members are empty; pods that already wait must be deleted.
# The data has its own root password, so give that in auth.existingSecret.
restore:
  # Another cluster's backup, or a snapshot file: s3://BUCKET/PREFIX, or a path in the pods. It is only read, with
  # the key and the S3 settings of `backup`. Members wait until it exists.
  from: ""
  # The timeline and moment in `from`, as `decklog restore --dry-run` prints it. Needed while that backup grows.
  point: ""
  # A claim that all members mount read-only at /restore. The backup of the release NAME is in /restore/NAME.
  existingClaim: ""
  # The code after --accept-restore in the members' log, or in a dry run. It chooses a timeline and moment of this
  # release's own backup, or prefers `from` to that backup. It works once, so it may stay set.
  code: ""

# After the loss of a majority: the code from the members' log.
continueAlone: ""
# The code from the log of a member that a split brain has stopped, if its side should serve again. It may stay set.
resume: ""

# How much history is kept: a time such as 30m or 48h in the mode `periodic`, or a number in the mode `revision`.
# 0 keeps all of it.
compaction:
  mode: periodic
  retention: 1h
  # A time such as 1m. When the store is nearly full, only this much history is kept.
  whenFull: ""

# Limits for key prefixes, such as ["/registry/*/=500MiB", "/locks/=10000keys"]. See docs/prefix-quotas.md.
prefixQuotas: []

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

# The clients' Service. Put an outside name into tls.extraNames.
service:
  type: "" # by default ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

# Creates the pods' account, named by serviceAccountName or like the StatefulSet. Annotations can give it a role for
# S3, such as {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/backup"}.
serviceAccount:
  create: false
  annotations: {}

# The Job that checks upgrades and rollbacks, and changes the size. It must reach the members' ports 2379 and 2381.
# It has the members' nodeSelector, tolerations and affinity.nodeAffinity.
hook:
  # Kubernetes ends the Job after this time, even if its pod has not started. The default equals Helm's --timeout.
  # With deployedBy: kubectl, the Job has no deadline, because it reads the current size whenever it starts.
  activeDeadlineSeconds: 300
  resources: {} # by default 128Mi, and 100m if the members have a CPU limit
  # A mesh's sidecar can keep the Job from ending. Turn it off, as with {linkerd.io/inject: disabled}.
  podAnnotations: {}
  podLabels: {}

# How long a deleted pod may take to stop, before Kubernetes kills its containers. It is at least 10, because a member
# keeps serving for the first 5 s. A sidecar that ignores SIGTERM makes each restart take this long.
terminationGracePeriodSeconds: 60
# Lets a drain evict only one ready member at a time.
podDisruptionBudget: true
# Leaves the user and group ids out of podSecurityContext, because OpenShift assigns them.
openShift: false
# For all objects and pods.
commonLabels: {}
# initialDelaySeconds, periodSeconds, timeoutSeconds and failureThreshold. Before Kubernetes 1.34, the readiness of
# several members has a delay of 30 s, which is the pause between their restarts. Helm keeps it when they shrink to one.
readinessProbe: {}
livenessProbe: {}

# Further flags of docs/flags.md, such as --quota-backend-bytes=4294967296. They override those of the chart,
# except for the name, the data directory and the flags that decide on membership.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
sidecars: []
initContainers: []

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
