# The store of the APISIX release `apisix` in the namespace `apisix`. APISIX gets the CA without the private keys:
#
#   helm install apisix-etcd CHART --values apisix.yaml
#   kubectl get secret apisix-etcd-tls --output 'jsonpath={.data.ca\.crt}' | base64 -d |
#     kubectl create secret generic apisix-etcd-ca --from-file ca.crt=/dev/stdin
#
# APISIX's values:
#
#   etcd: {enabled: false}
#   externalEtcd:
#     host: ["https://apisix-etcd.apisix.svc.cluster.local:2379"]
#     user: root
#     existingSecret: apisix-etcd-root
#     secretPasswordKey: password
#   apisix:
#     ssl: {enabled: true, existingCASecret: apisix-etcd-ca, certCAFilename: ca.crt}
#
# To keep existing data, follow docs/helm-move.md. By default, the etcd in APISIX's chart has neither TLS nor a login.
# So add --set takeOver=true,tls.clientCertificates=false,tls.clients=false,tls.peers=false,auth.enabled=false,
# and give APISIX http:// and user: "".
fullnameOverride: apisix-etcd
networkPolicy:
  clientsFrom: [{podSelector: {}}]
compaction: {mode: periodic, retention: 1h}
# The owner of etcd's files.
podSecurityContext: {runAsUser: 1001, runAsGroup: 1001, fsGroup: 1001}
