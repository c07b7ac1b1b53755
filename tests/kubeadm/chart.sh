# shellcheck shell=bash disable=SC2034,SC2154
# A story of tests/kubeadm.sh, which continues init.sh: the chart is installed by docs/helm.md, and a member loses its volume.

set=store
cp --recursive --dereference "$root/deploy/chart" "$root/tests/kubeadm/writer.sh" "$work/shared"
start_dns "$dns_seconds"
add_volumes first 4
enter_namespace apps

manual Install 1
start_writer https://store.apps.svc.cluster.local:2379 store-root password
check 3 "helm install"
answer=$(on 1 curl --silent --cacert /run/store/ca.crt https://store.apps.svc.cluster.local:2379/v3/kv/range --data '{"key": "Lw=="}')
[[ $answer == *'user name is empty'* ]] || fail "a client without a login gets: $answer"

before=$(members | grep ' store-0, ')
lose_volumes 0
check 3 "the loss of volume 0"
[[ $(members) != *"$before"* ]] || fail "store-0 has kept its id, so its volume was not lost"
