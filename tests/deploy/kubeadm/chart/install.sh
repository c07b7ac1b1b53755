# shellcheck shell=bash disable=SC2034,SC2154
# The chart is installed, and the cluster heals by itself.

manual Install 1
start_writer
check 3 "helm install"
answer=$(on 1 curl --silent --cacert "$writer/ca.crt" "https://store.$namespace.svc.cluster.local:2379/v3/kv/range" --data '{"key": "Lw=="}')
[[ $answer == *'user name is empty'* ]] || fail "a client without a login gets: $answer"

before=$(members | grep ' store-0, ')
lose_volumes 0
check 3 "the loss of volume 0"
[[ $(members) != *"$before"* ]] || fail "store-0 has kept its id, so its volume was not lost"

kill_pods 0 1 2
check 3 "the kill of all pods"
