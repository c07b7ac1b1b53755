#!/usr/bin/env bash
# Runs a static program in a root that has nothing else, not even /dev or /proc. It must serve with TLS, and find hosts and
# SRV records there. The DNS server is CoreDNS, in namespaces that end with the script.
#
#   tests/deploy/static.sh BINARY      needs root and a C compiler
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
coredns=$DECKLOG_PEERS/bin/coredns

if [[ ${1:-} != inside ]]; then
  binary=$(realpath "${1:?usage: tests/deploy/static.sh BINARY}")
  namespaces=(unshare --net --pid --fork --kill-child)
  "${namespaces[@]}" true 2>/dev/null || skip "the static program: namespaces require root"
  "$root/tests/support/fetch.sh" basics coredns
  [[ -x $coredns ]] || skip "the static program: coredns is missing"
  use_work_directory
  install -D "$binary" "$work/empty/decklog"
  "${namespaces[@]}" "$0" inside "$work"
  exit
fi
work=$2
cd "$work"
ip link set lo up

decklog=(chroot empty /decklog)
answers() { local said; said=$("${decklog[@]}" ctl "${@:2}" 2>&1) && [[ $said == *"$1"* ]] || { echo "$said"; false; }; }
prints() { wait_for 60 answers "$@"; } # prints TEXT ARGUMENT...: waits until etcdctl prints that text

# `start_member` would create a path for the data in the empty root, and cannot advertise a name.
start default "${decklog[@]}"
prints OK put colour blue
start tls "${decklog[@]}" --name tls --auto-tls --{listen,advertise}-client-urls=https://127.0.0.9:2379 --listen-peer-urls=http://127.0.0.9:2380
prints OK --endpoints https://127.0.0.9:2379 --insecure-skip-tls-verify put colour red

mkdir empty/etc
echo '127.0.0.1 listed' >empty/etc/hosts
prints blue --endpoints listed:2379 get colour

cat >zone <<'END'
$ORIGIN test.
@ 60 IN SOA ns admin 1 60 60 60 60
a 60 IN A 127.0.0.2
b 60 IN A 127.0.0.3
_etcd-server._tcp 60 IN SRV 0 0 2380 a
_etcd-server._tcp 60 IN SRV 0 0 2380 b
_etcd-client._tcp 60 IN SRV 0 0 2379 b
single 60 IN A 127.0.0.1
END
printf '%s\n' 'test:53 {' 'bind 127.0.0.53' 'file zone' '}' >Corefile
start dns "$coredns" -conf Corefile
printf '%s\n' 'nameserver 127.0.0.53' 'search test' >empty/etc/resolv.conf
prints blue --endpoints single:2379 get colour
for member in a=127.0.0.2 b=127.0.0.3; do
  name=${member%=*} address=${member#*=}
  start "$name" "${decklog[@]}" --name "$name" --discovery-srv test \
    --listen-peer-urls "http://$address:2380" --listen-client-urls "http://$address:2379" \
    --initial-advertise-peer-urls "http://$name.test:2380" --advertise-client-urls "http://$name.test:2379"
done
prints OK --endpoints a.test:2379 put colour green
prints green --discovery-srv test get colour

# This module crashes each program that loads it, as a module for another version of glibc can.
mkdir empty/lib
ln -s lib empty/lib64
cc -shared -nostdlib -x c -o empty/lib/libnss_foreign.so.2 - <<<'__attribute__((constructor)) void crash(void) { __builtin_trap(); }'
echo 'hosts: foreign files dns' >empty/etc/nsswitch.conf
prints blue --endpoints single.test:2379 get colour
echo "the static program serves in an empty root, finds hosts and SRV records, and loads no module"
