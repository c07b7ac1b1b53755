#!/usr/bin/env bash
# Checks the Helm chart without a cluster: its lints, what its values give, and which values it refuses.
# tests/deploy/kubeadm.sh runs it in Kubernetes.
#
#   tests/deploy/chart.sh
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
chart=$root/deploy/chart helm=$DECKLOG_PEERS/bin/helm
"$root/tests/support/fetch.sh" helm
[[ -x $helm ]] || skip "chart: helm is missing"

gives() { # gives VALUES TEXT...: the chart passes the lints, and has each text; or lacks it, if it begins with !
  local said text
  said=$("$helm" lint --strict "$chart" --values - <<<"$1" 2>&1) || die "$1 fails the lints: $said"
  said=$("$helm" template store "$chart" --namespace apps --kube-version "${kubernetes:-1.34.0}" --values - <<<"$1" 2>&1) || die "$1 is refused: $said"
  for text in "${@:2}"; do
    if [[ $text == !* ]]; then [[ $said != *"${text#!}"* ]]; else [[ $said == *"$text"* ]]; fi || die "$1 does not give: $text"
  done
}
refuses() { # refuses VALUES CAUSE
  local said
  if said=$("$helm" template store "$chart" --values - <<<"$1" 2>&1); then die "$1 is not refused"; fi
  [[ $said == *"$2"* ]] || die "$1 is refused, but not for $2: $said"
}

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
[[ $(grep -cxE "(version|appVersion): $version" "$chart/Chart.yaml") == 2 ]] || die "Chart.yaml must have the version $version twice"

gives '{}' "decklog:$version" 'store-2=https://store-2.store-headless.apps.svc.cluster.local:2380' --peer-client-cert-auth \
  --initial-root-password-file 'kind: NetworkPolicy' 'kind: PodDisruptionBudget' '!  command:' '!EXPECT_DATA' '!monitoring.coreos.com'
gives '{}' 'terminationGracePeriodSeconds: 60' 'preStop: {sleep: {seconds: 5}}' '!command:' 'unhealthyPodEvictionPolicy: AlwaysAllow'
gives '{terminationGracePeriodSeconds: 15}' 'terminationGracePeriodSeconds: 15'
# The image has no shell, so the only command is the program itself.
kubernetes=1.29.0 gives '{}' 'command: [decklog, resize, --chart-pre-stop=/data/data]' '!sleep:'
kubernetes=1.26.0 gives '{}' '!unhealthyPodEvictionPolicy'
gives '{restore: {from: "s3://a/b"}, backup: {to: "s3://a/c"}}' confirm.backupTarget=s3://a/c '!confirm.source'
gives '{}' confirm.source=_none '!confirm.keySecret' '!confirm.s3'
gives '{backup: {to: "s3://a/b"}}' confirm.{keySecret,s3Secret,s3CaConfigMap}=none
gives '{backup: {to: "s3://a/b", keySecret: a, s3Secret: b, s3CaConfigMap: c}}' '!confirm.keySecret' '!confirm.s3'
gives '{backup: {existingClaim: a}}' confirm.keySecret=none '!confirm.s3'
gives '{expectData: true}' 'ETCD_EXPECT_DATA: "true"'
gives '{resume: split-0123456789abcdef}' 'ETCD_RESUME: "split-0123456789abcdef"'
gives '{extraArgs: [--take-over]}' 'ETCD_EXPECT_DATA: "true"'
gives '{tls: {clients: false, peers: false}, auth: {enabled: false}, networkPolicy: {enabled: false}}' \
  '!https:' '!kind: Secret' '!password' '!NetworkPolicy'
gives '{tls: {existingSecret: mine}, auth: {existingSecret: "2024", secretKey: word}}' 'name: "mine"' 'name: "2024"' '!kind: Secret'
gives '{tls: {issuerRef: {name: internal}}}' 'kind: Certificate' '"*.store-headless.apps.svc.cluster.local"' '!ca.key'
gives '{monitoring: {serviceMonitor: true, alerts: true, labels: {release: ours}}}' \
  'kind: ServiceMonitor' 'alert: DecklogHasNoLeader' 'release: ours'
# Helm reads numbers as floats, and would print this one with an exponent.
gives '{compaction: {mode: revision, retention: 10000000}}' --auto-compaction-retention=10000000
gives '{}' '!--prefix-quota' '!--compact-when-full'
gives '{prefixQuotas: ["/a/*/=1.5GiB", "b%2C:=10keys"], compaction: {whenFull: 1m}}' '"--prefix-quota=/a/*/=1.5GiB"' \
  '"--prefix-quota=b%2C:=10keys"' --compact-when-full=1m
gives '{networkPolicy: {clientsFrom: [{podSelector: {matchLabels: {app: shop}}}]}}' 'app: shop' '{decklog/resize: "store"}'
gives '{size: 7, clusterDomain: example, fullnameOverride: etcd}' 'etcd-6=https://etcd-6.etcd-headless.apps.svc.example:2380' '!store-headless'
gives '{nodeSelector: {disk: ssd}, podLabels: {team: a}, extraEnv: [{name: A, value: b}], volume: {storageClass: fast}}' \
  '{"disk":"ssd"}' 'team: a' '{"name":"A","value":"b"}' 'storageClassName: "fast"'
gives '{}' 'name: "store-tls-peers"' --peer-trusted-ca-file=/etc/decklog/peer-ca.crt confirm.tlsSecret=store-tls-peers
gives '{tls: {existingSecret: mine}}' --peer-trusted-ca-file=/etc/decklog/ca.crt confirm.tlsSecret=mine '!tls-peers'
for clients in 'serial: 1' 'existingSecret: mine' 'issuerRef: {name: a}'; do
  gives "{tls: {$clients, peerSecret: ours}}" --peer-trusted-ca-file=/etc/decklog/peer-ca.crt confirm.tlsSecret=ours '!tls-peers'
done
[[ $("$helm" template store "$chart" 2>/dev/null | grep '^  ca.key: ' | sort -u | wc -l) == 2 ]] || die "members and clients share a CA"
warns_of_one_ca() { # warns_of_one_ca TLS_VALUES
  local said
  said=$("$helm" install store "$chart" --dry-run=client --values - <<<"tls: {$1}" 2>&1) || die "$1 is refused: $said"
  [[ $said == *'share one CA'* ]]
}
for tls in 'existingSecret: mine' 'existingSecret: mine, peerSecret: mine' 'peerSecret: store-tls'; do
  warns_of_one_ca "$tls" || die "$tls gives no warning of the shared CA"
done
for tls in 'serial: 1' 'existingSecret: mine, peerSecret: ours'; do
  ! warns_of_one_ca "$tls" || die "$tls warns of a shared CA"
done
# The manual gives this value to those who have applied the chart 0.4.0 by `helm template`.
gives '{tls: {existingSecret: store-tls}}' --peer-trusted-ca-file=/etc/decklog/ca.crt '!tls-peers' '!ca.key'
gives '{tls: {clientCertificates: true}}' '- --client-cert-auth' --trusted-ca-file
gives '{tls: {issuerRef: {name: a}, extraNames: [db.example, "::1"]}}' '"db.example"]' '["127.0.0.1","::1"]' '"localhost"' \
  '"store-6.store-headless"'
gives '{restore: {from: "s3://a/b", point: 1-9-7-20}, backup: {keySecret: key}}' 'FROM: "s3://a/b"' 'POINT: "1-9-7-20"' '!--backup-to'
gives '{restore: {from: /restore/a, existingClaim: b}, backup: {existingClaim: b}}' '{name: backup, mountPath: /restore, readOnly: true}'
gives '{continueAlone: "store-1:0123abcd-moved", backup: {to: "s3://a/b", keep: 2weeks 1d}, compaction: {retention: 1.5h}}' 2weeks
gives '{openShift: true, podDisruptionBudget: false}' runAsNonRoot '!65532' '!PodDisruptionBudget'
gives '{global: {imageRegistry: mirror.example, imagePullSecrets: [pull]}, image: {repository: "hub.example:5000/a/b"}}' \
  '"mirror.example/a/b:' '[{"name":"pull"}]'
gives '{hook: {resources: {limits: {cpu: 7}}, podAnnotations: {mesh: "off"}}, service: {type: NodePort, annotations: {a: b}},
  serviceAccount: {create: true}, sidecars: [{name: side}], initContainers: [{name: first}], livenessProbe: {periodSeconds: 77}}' \
  '{"cpu":7}' '{"mesh":"off"}' '"NodePort"' '{"a":"b"}' 'serviceAccountName: "store"' '"side"' '"first"' '"periodSeconds":77'
gives '{}' 'activeDeadlineSeconds: 300'
# The hook gets only this part of the members' affinity.
gives '{affinity: {nodeAffinity: {a: b}, podAntiAffinity: {c: d}}}' 'affinity: {nodeAffinity: {"a":"b"}}'
kubernetes=1.33.0 gives '{}' '"initialDelaySeconds":30'
kubernetes=1.33.0 gives '{size: 1}' '!initialDelaySeconds'
gives '{}' 'A rollback can reset ca.crt'
gives '{}' '!initialDelaySeconds' 'hook: pre-rollback,pre-upgrade'
for example in "$chart"/examples/*.yaml; do gives "$(<"$example")" "$(basename "$example" .yaml)-etcd-headless"; done

# Every object names its namespace, and text that YAML would take for something else stays text.
all=$("$helm" template on "$chart" --namespace 100 --values - 2>/dev/null <<<'{volume: {storageClass: "100"}, image: {tag: "a\"b"},
  monitoring: {serviceMonitor: true, alerts: true}, serviceAccount: {create: true}, commonLabels: {team: "on"}}')
[[ $(grep -c '^kind: ' <<<"$all") == $(grep -c '^  namespace: "100"$' <<<"$all") ]] || die "an object lacks its namespace"
[[ $(grep -c '^kind: ' <<<"$all") == $(grep -c '^    team: "on"$' <<<"$all") ]] || die "an object lacks the common labels"
if grep -E ': (on|100)([,}]|$)' <<<"$all" | grep -v weight; then die "these values are no longer text"; fi

own='tls: {existingSecret: a}, auth: {existingSecret: b}'
gives "{deployedBy: kubectl, size: 1, pods: 3, $own}" 'replicas: 3' 'DECKLOG_SIZE: "1"' '!helm.sh/hook' '!activeDeadline' '!kind: Secret'
gives "{deployedBy: argocd, $own}" pre-upgrade '!kind: Secret'

use_work_directory
PATH=$DECKLOG_PEERS/bin:$PATH "$root/deploy/chart.sh" registry.example/decklog "$work" >/dev/null
chart=$work/decklog-$version.tgz gives '{monitoring: {alerts: true}}' "registry.example/decklog:$version" DecklogHasNoLeader

# `helm upgrade --reuse-values` renders with the defaults of the installed chart.
cp --recursive --dereference "$chart" "$work/reused"
cp "$root/tests/deploy/kubeadm/values-0.3.0.yaml" "$work/reused/values.yaml"
render() { "$helm" template store "$1" --values - <<<"{$own}" 2>/dev/null; }
diff <(render "$chart") <(render "$work/reused") || die "the values of 0.3.0 give other objects"

for size in 0 2 4 -1 3.5 '"3"' null; do refuses "size: $size" size; done
for seconds in 0 9 60s; do refuses "terminationGracePeriodSeconds: $seconds" terminationGracePeriodSeconds; done
refuses 'replicaCount: 3' replicaCount
for group in image volume resources tls auth backup compaction monitoring networkPolicy restore hook service serviceAccount \
  confirm readinessProbe; do refuses "$group: {typo: 1}" typo; done
refuses 'tls: {peers: "false"}' peers
refuses 'auth: {enabled: null}' enabled
refuses 'image: {tag: 1.10}' tag
refuses 'volume: {size: 8GB}' size
refuses 'compaction: {mode: hourly}' mode
refuses 'compaction: {mode: revision}' 'number of revisions'
refuses 'continueAlone: store-1' continueAlone
refuses 'backup: {to: /tmp/backup}' s3://
refuses 'backup: {to: "s3://a/b", existingClaim: c}' 'set only one'
refuses 'backup: {restore: true}' 'no target'
refuses 'tls: {existingSecret: a, issuerRef: {name: b}}' 'set only one'
refuses 'tls: {issuerRef: {kind: Issuer}}' name
refuses 'extraArgs: ["--log-level debug"]' extraArgs
refuses 'extraArgs: [--force-new-cluster]' 'is managed automatically'
refuses 'fullnameOverride: my.store' 'is not a valid StatefulSet'
refuses 'compaction: {retention: 1d}' retention
for time in true 60 0s; do refuses "compaction: {whenFull: $time}" whenFull; done
for rule in /a/ /a/=5 /a/=0keys '/a/*=1MB' '/a/*/b/=1MB'; do refuses "prefixQuotas: ['$rule']" prefixQuotas; done
for keep in 0s week '"7"' '"7d\n- --flag"'; do refuses "backup: {keep: $keep}" keep; done
for keep in 1m '3 m' 59m; do refuses "backup: {to: s3://a/b, keep: $keep}" 'use min or months'; done
for keep in 60m 1440m 168h0m0s 30min 3months; do gives "backup: {to: s3://a/b, keep: $keep}" "--backup-keep=$keep"; done
refuses '{restore: {from: "s3://a/b/"}, backup: {to: "s3://a/b"}}' 'would write into'
refuses '{restore: {from: /restore/store, existingClaim: a}, backup: {existingClaim: a}}' 'would write into'
refuses 'restore: {point: 1-9-7-20}' 'no source'
refuses 'restore: {code: "source:0123abcd"}' 'no target'
refuses 'tls: {clients: false, clientCertificates: true}' 'requires TLS'
refuses 'tls: {peers: false, peerSecret: a}' 'requires TLS'
refuses 'takeOver: true' tls.clientCertificates
refuses '{takeOver: true, tls: {clientCertificates: false}}' 'no PVC'
refuses "{takeOver: true, deployedBy: argocd, $own}" 'migrate with helm install'
refuses 'confirm: {peerScheme: http}' outdated
refuses 'image: {tag: 0.3.0}' 'clear image.tag'
refuses 'deployedBy: argocd' 'a new password'
refuses '{deployedBy: argocd, auth: {enabled: false}}' 'a new CA'
refuses "{deployedBy: kubectl, $own}" 'set pods to 3'
echo "the chart passes its lints, and refuses wrong values"
