# The store of the Milvus release `milvus`, with the settings of the etcd in Milvus's chart:
#
#   helm install milvus-etcd CHART --values milvus.yaml
#
# Milvus's values:
#
#   etcd: {enabled: false}
#   externalEtcd: {enabled: true, endpoints: ["milvus-etcd:2379"]}
#
# To keep existing data, follow docs/helm-move.md, and add --set takeOver=true,tls.clientCertificates=false,tls.peers=false.
fullnameOverride: milvus-etcd
# externalEtcd takes neither a CA nor a password, so only the network policy keeps other namespaces out.
tls: {clients: false}
auth: {enabled: false}
networkPolicy:
  clientsFrom: [{podSelector: {}}]
volume: {size: 10Gi}
compaction: {mode: revision, retention: 1000}
extraEnv:
  - {name: ETCD_QUOTA_BACKEND_BYTES, value: "4294967296"}
  - {name: ETCD_HEARTBEAT_INTERVAL, value: "500"}
  - {name: ETCD_ELECTION_TIMEOUT, value: "2500"}
# The owner of etcd's files.
podSecurityContext: {runAsUser: 1001, runAsGroup: 1001, fsGroup: 1001}
