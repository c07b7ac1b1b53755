# The store of the Mayastor release `mayastor`, with the settings of the etcd in Mayastor's chart:
#
#   helm install mayastor-etcd CHART --values mayastor.yaml
#
# Mayastor's values:
#
#   etcd: {enabled: false, externalUrl: "mayastor-etcd:2379"}
#
# To keep existing data, follow docs/helm-move.md, and add --set takeOver=true,tls.clientCertificates=false,tls.peers=false.
# Disabling Mayastor's etcd deletes its StorageClass, so first run:
#
#   kubectl annotate storageclass mayastor-etcd-localpv helm.sh/resource-policy=keep
#
# With the class `manual`, it deletes the volumes etcd-volume-N. Annotate those instead.

# Mayastor's pods wait for the name RELEASE-etcd, and use neither TLS nor a login.
fullnameOverride: mayastor-etcd
tls: {clients: false}
auth: {enabled: false}
# A new installation lacks this class. Name another one, but none that Mayastor itself serves.
volume: {size: 2Gi, storageClass: mayastor-etcd-localpv}
compaction: {mode: revision, retention: 100}
extraEnv:
  - {name: ETCD_QUOTA_BACKEND_BYTES, value: "8589934592"}
podLabels: {app: etcd, openebs.io/logging: "true"}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {app.kubernetes.io/name: decklog, app.kubernetes.io/instance: mayastor-etcd}
# The owner of etcd's files. The group cannot be applied to host paths, so their owner must fit.
podSecurityContext: {runAsUser: 1001, runAsGroup: 1001, fsGroup: 1001}
