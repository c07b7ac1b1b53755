#!/usr/bin/env bash
# Starts three members that find each other by DNS or by a discovery service, and prints the output of etcdctl.
# Must run in its own namespaces.
#
#   discovery.sh PROGRAM COREDNS ETCDCTL dns|service
set -euo pipefail
program=$1 coredns=$2 etcdctl=$3 method=$4
work=$(mktemp -d)
# A member that is still starting would create its directory again.
trap 'jobs -p | xargs -r kill -9 2>/dev/null || true; wait 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
ip link set lo up
cat >zone <<'ZONE'
$ORIGIN demo.
@ 60 IN SOA ns.demo. admin.demo. 1 60 60 60 60
@ 60 IN NS ns.demo.
ns 60 IN A 127.0.0.1
a 60 IN A 127.0.0.1
b 60 IN A 127.0.0.2
c 60 IN A 127.0.0.3
d 60 IN A 127.0.0.4
_etcd-server._tcp 60 IN SRV 0 0 2380 a.demo.
_etcd-server._tcp 60 IN SRV 0 0 2380 b.demo.
_etcd-server._tcp 60 IN SRV 0 0 2380 c.demo.
ZONE
echo "demo:53 { 
  file $work/zone
}" >Corefile
echo "nameserver 127.0.0.1" >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
"$coredns" -conf Corefile >dns.log 2>&1 &
until getent hosts a.demo >/dev/null; do sleep 0.05; done

wait_for() { # wait_for FILE TEXT
  until grep -q "$2" "$1"; do sleep 0.05; done
}
declare -A pids
member() { # member NAME NUMBER [FLAG...]
  "$program" --name "$1" --data-dir "$1" --listen-peer-urls "http://127.0.0.$2:2380" --initial-advertise-peer-urls "http://$1.demo:2380" \
    --listen-client-urls "http://127.0.0.$2:2379" --advertise-client-urls "http://$1.demo:2379" "${@:3}" >"$1.log" 2>&1 &
  pids[$1]=$!
}
if [[ $method == dns ]]; then
  flags=(--discovery-srv demo --initial-cluster-token demo)
else
  # A cluster of one member is the discovery service.
  "$program" --data-dir registry --listen-peer-urls http://127.0.0.9:2380 --initial-advertise-peer-urls http://127.0.0.9:2380 \
    --listen-client-urls http://127.0.0.9:2379 --advertise-client-urls http://127.0.0.9:2379 >registry.log 2>&1 &
  registry=$!
  wait_for registry.log "ready to serve client requests"
  "$etcdctl" --endpoints 127.0.0.9:2379 put /_etcd/registry/demo/_config/size 3 >/dev/null
  flags=(--discovery-endpoints 127.0.0.9:2379 --discovery-token demo)
fi
member a 1 "${flags[@]}"
member b 2 "${flags[@]}"
member c 3 "${flags[@]}"
for name in a b c; do wait_for "$name.log" "ready to serve client requests"; done
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=http://a.demo:2379
"$etcdctl" put key value
# Members publish their names and URLs a moment later.
until [[ $("$etcdctl" member list | grep -c "demo:2379") == 3 ]]; do sleep 0.05; done
"$etcdctl" member list
[[ $method == service ]] || exit 0
member d 4 "${flags[@]}"
wait "${pids[d]}" || tail -n 1 d.log
kill "$registry" "${pids[c]}"
wait "${pids[c]}"
member c 3 "${flags[@]}"
wait_for c.log "ready to serve client requests"
ETCDCTL_ENDPOINTS=http://c.demo:2379 "$etcdctl" get key --print-value-only
