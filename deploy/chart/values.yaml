# See docs/helm.md for documentation. The examples directory contains values for Milvus, APISIX and Mayastor.

# The number of members: 1, 3, 5 or 7. Change it with `helm upgrade`, not with `kubectl scale`.
size: 3

# The tool that applies the manifests. argocd and kubectl only render the chart, so they require your own certificate
# and password.
#   helm      Helm itself, including a Flux HelmRelease.
#   argocd    The hook runs before each full sync and logs why it rejects a change. Do not sync individual objects.
#             Any pull secret or service account that you provide must exist before the first sync.
#   kubectl   Also Kustomize and other tools without hooks. These cannot reject a change, so apply changes only while
#             all pods are ready, and do not change the settings listed under `confirm`.
deployedBy: helm
# The number of pods, required with kubectl. Otherwise, leave it at 0 to use `size`. To scale up, increase both. To
# scale down, decrease only `size`, then decrease `pods` once `etcdctl member list` no longer shows the removed members.
# Decreasing both at once can lose quorum. If that happens, increase `pods` again and do not delete any PVC.
pods: 0

# If true, upgrades do not restart pods; each pod picks up its new settings when you delete it. Use this to repair a
# member that is down (for example, out of memory) without stopping another.
manualRestarts: false

# Upgrades and rollbacks are rejected if they change name, clusterDomain, volumeSize, storageClass, peerScheme,
# tlsSecret or issuer, disable clientCertificates or backup, or remove the backup's keySecret, s3Secret or
# s3CaConfigMap. The error lists the steps to take first and an entry to add here, such as {volumeSize: 16Gi}. An entry
# allows only that value and does not allow a rollback. While no member is ready, backupTarget and source (restore.from)
# are also protected.
confirm: {}

# Converts existing etcd volumes; see docs/helm-move.md. Installation fails if they are not found.
# While this is set, members wait if all their volumes are empty.
takeOver: false
# If all members are empty and find nothing to restore, they wait instead of bootstrapping an empty cluster
# (--expect-data). Set this for every restore, so that a mistyped backup.to cannot look like a success. It is safe to
# leave set. Members read it at startup, so after changing it, delete any pods that are already waiting.
expectData: false

# The name of the StatefulSet and the client Service. Defaults to the release name and cannot be changed later.
# Set it if this is a subchart, because the parent chart's objects may already use the release name.
fullnameOverride: ""
# The Kubernetes cluster's DNS domain. It cannot be changed after bootstrap.
clusterDomain: cluster.local
# Distinguishes this cluster from others. Use a separate token for a drill. Do not change it, because a member that
# loses its volume uses it to rejoin.
clusterToken: ""

# global.imageRegistry overrides the repository's host. global.imagePullSecrets is also supported.
image:
  repository: decklog
  tag: "" # defaults to the chart version
  pullPolicy: IfNotPresent

# Each member's volume. See the manual for how to expand it.
volume:
  size: 8Gi
  storageClass: "" # defaults to the cluster's default StorageClass

# Each member stays within its memory limit. 1Gi is enough for a million keys.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

tls:
  clients: true
  # Requires client certificates signed by a CA in ca.crt (mTLS). Off by default; must be set explicitly with takeOver.
  # With `auth`, a client authenticates as its Common Name, so that CA must not issue "root" certificates to others.
  # clientCertificates: true
  # Peer URLs are stored in the cluster, so changing this later requires the procedure in the manual.
  peers: true
  # The chart generates and retains one client CA and one peer CA. Change this number to renew their certificates.
  serial: 1
  # Additional hostnames or addresses for the certificate, which already covers the Services, pods and localhost.
  extraNames: []
  # Alternatively, a cert-manager issuer that provides ca.crt, such as {kind: ClusterIssuer, name: internal}.
  issuerRef: {}
  # Alternatively, an existing Secret with ca.crt, tls.crt and tls.key. The certificate must allow client and server
  # authentication, and include NAME.NAMESPACE.svc.DOMAIN, NAME-headless.NAMESPACE.svc.DOMAIN and
  # *.NAME-headless.NAMESPACE.svc.DOMAIN.
  existingSecret: ""
  # A Secret in the same format, used only for peer traffic. Its CA must not sign client certificates. Set it when using
  # issuerRef or existingSecret, whose certificate otherwise serves both ports. `serial` does not renew it.
  peerSecret: ""

auth:
  # Creates the root user in a new cluster and requires all clients to authenticate. This is stored in the data, so only
  # `etcdctl auth disable` turns it off. If you added users while this was off, the upgrade is rejected with
  # instructions.
  enabled: true
  # An existing Secret with the root password, without a trailing newline. By default, the chart generates and retains
  # one.
  existingSecret: ""
  secretKey: password

backup:
  # Backs up every change to s3://BUCKET/PREFIX.
  to: ""
  # Alternatively, a PVC that all members can mount. Retaining 7 days requires 230,000 inodes, and 1 GB plus 9 times the
  # store size plus 1.5 times the bytes written in 8 days. See docs/backup.md.
  existingClaim: ""
  # The retention period for restore points, such as 36h or 7d.
  keep: 7d
  # A Secret whose `key` entry holds the backup encryption key.
  keySecret: ""
  # A Secret with S3 environment variables, such as AWS_ACCESS_KEY_ID and AWS_REGION. To use a role, see serviceAccount.
  s3Secret: ""
  # A ConfigMap whose `ca.crt` entry holds the S3 server's CAs, if they are private.
  s3CaConfigMap: ""
  # Restores the latest restore point if all members have lost their data. For an empty backup, see expectData.
  restore: false

# Bootstraps from other data. These settings apply only while all members are empty; delete any pods that are already
# waiting. Restored data with authentication keeps its root password, so provide that password in auth.existingSecret.
restore:
  # Another cluster's backup or a snapshot file: s3://BUCKET/PREFIX, or a path in the pods. It is accessed read-only,
  # with the key and S3 settings from `backup`. Members wait until it exists.
  from: ""
  # The timeline and restore point in `from`, as printed by `decklog restore --dry-run`. Required while that backup is
  # still being written.
  point: ""
  # A PVC that all members mount read-only at /restore. The backup of release NAME is in /restore/NAME.
  existingClaim: ""
  # The --accept-restore confirmation code from the members' logs or a dry run. It selects a timeline and restore point
  # in this release's own backup, or selects `from` over that backup. It works only once, so it is safe to leave set.
  code: ""

# To recover from quorum loss, set this to the confirmation code from the members' logs.
continueAlone: ""
# To resume a side stopped by a split brain, set this to the confirmation code from a stopped member's log. It is safe
# to leave set.
resume: ""

# History retention: a duration such as 30m or 48h in `periodic` mode, or a number of revisions in `revision` mode.
# 0 keeps all history.
compaction:
  mode: periodic
  retention: 1h
  # A duration such as 1m. When the store is nearly full, only this much history is kept.
  whenFull: ""

# Quotas for key prefixes, such as ["/registry/*/=500MiB", "/locks/=10000keys"]. See docs/prefix-quotas.md.
prefixQuotas: []

# Serves the web console at /ui on the client port.
console: false

# Both require the Prometheus Operator. The alert rules cover all clusters that a Prometheus instance scrapes, so enable
# them in only one release.
monitoring:
  serviceMonitor: false
  alerts: false
  labels: {} # labels that your Prometheus selects on

# Restricts the peer port to members. `clientsFrom` is the `from` list of the client port's rule; empty allows all.
networkPolicy:
  enabled: true
  clientsFrom: []

# The client Service. Add any external hostname to tls.extraNames.
service:
  type: "" # defaults to ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

# Creates the pods' service account, named serviceAccountName or after the StatefulSet. Annotations can assign a role
# for S3, such as {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/backup"}.
serviceAccount:
  create: false
  annotations: {}

# The Job that validates upgrades and rollbacks and resizes the cluster. It needs access to the members on ports 2379
# and 2381, and uses their nodeSelector, tolerations and affinity.nodeAffinity.
hook:
  # Kubernetes terminates the Job after this time, even if its pod has not started. The default matches Helm's
  # --timeout. With deployedBy: kubectl, the Job has no deadline, because it reads the current size whenever it starts.
  activeDeadlineSeconds: 300
  resources: {} # defaults to 128Mi, and 100m if the members have a CPU limit
  # A service mesh sidecar can prevent the Job from completing. Disable it, for example with
  # {linkerd.io/inject: disabled}.
  podAnnotations: {}
  podLabels: {}

# How long a deleted pod has to shut down before Kubernetes kills its containers. The minimum is 10, because a member
# keeps serving for the first 5 s. A sidecar that ignores SIGTERM makes every restart take this long.
terminationGracePeriodSeconds: 60
# Allows a node drain to evict only one ready member at a time.
podDisruptionBudget: true
# Omits the user and group IDs from podSecurityContext, because OpenShift assigns them.
openShift: false
# Labels added to all objects and pods.
commonLabels: {}
# These accept initialDelaySeconds, periodSeconds, timeoutSeconds and failureThreshold. Before Kubernetes 1.34,
# multi-member clusters have a 30 s readiness delay, which is the pause between member restarts. Helm keeps the delay
# when scaling down to one member.
readinessProbe: {}
livenessProbe: {}

# Additional flags from docs/flags.md, such as --quota-backend-bytes=4294967296. They override the chart's flags, except
# for the name, data directory and membership flags.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
sidecars: []
initContainers: []

# These are passed to the pods unchanged. If no affinity is set, members prefer different nodes.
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
