#!/usr/bin/env bash
# Moves a container of real etcd to Decklog and back, by the commands of docs/migrating.md. Then changes only
# the image of containers without --data-dir.
#
#   tests/manual/container_move.sh BINARY      needs a Docker engine
#
# Everything that the script creates has its process id in the name, and is removed at the end. No port is published.
set -euo pipefail
# shellcheck source=tests/support/members.sh
. "$(dirname "$0")/../support/members.sh"
binary=$(realpath "${1:?usage: tests/manual/container_move.sh BINARY}")
docker version >/dev/null 2>&1 || skip "the move of a container: the Docker engine does not answer"
"$root/tests/support/fetch.sh" etcd

name=decklog-move-$$
export old=$name-old new=$name-new image=localhost/$name/etcd flags='--name one --data-dir /etcd-data'
use_work_directory
clean_up() {
  local container
  for container in "$new" "$old"; do
    ((status == 0)) || docker logs --tail 10 "$container" >&2
    docker rm --force --volumes "$container" >/dev/null 2>&1
  done
  docker volume rm "$name" >/dev/null 2>&1
  docker image rm "$image" "$name" >/dev/null 2>&1
}
ln -s "$binary" "$work/decklog"
follow() {
  local commands
  commands=$("$root/tests/manual/block.sh" migrating.md 'A single container' "$1")
  (cd "$root" && PATH=$work:$PATH bash -ec "$commands" >/dev/null)
}
ask() { docker exec "$1" etcdctl --dial-timeout 60s --command-timeout 60s "${@:2}"; } # ask CONTAINER ARGUMENTS...
expect() { [[ $1 == "$2" ]] || die "expected '$2', but got '$1'"; }
has_decklog() { docker exec "$1" etcd --version | grep -ci decklog || true; }

# The stand-in for etcd's image has the real programs in the same place.
mkdir -p "$work/etcd/usr/local/bin"
cp "$DECKLOG_PEERS"/bin/{etcd,etcdctl} "$work/etcd/usr/local/bin"
ldd "$DECKLOG_PEERS/bin/etcd" | grep -o '/[^ ]*' | while read -r library; do install -D "$library" "$work/etcd$library"; done || true
tar -C "$work/etcd" -c . | docker import --change 'ENV PATH=/usr/local/bin' - "$name" >/dev/null
docker run --detach --name "$old" --network none --volume /etcd-data "$name" etcd $flags >/dev/null
expect "$(ask "$old" put colour blue) $(has_decklog "$old")" 'OK 0'

follow 1
expect "$(ask "$new" get colour --print-value-only) $(has_decklog "$new")" 'blue 1'
expect "$(ask "$new" put colour green)" OK

follow 2
expect "$(ask "$old" get colour --print-value-only)" green
expect "$(ask "$old" get colour --print-value-only --rev 2)" blue
echo "a container has moved to Decklog and back, with its data"

# etcd's image works in /var/lib/etcd. Its older versions worked in /, and so did ours, with another default name.
keeps_data() { # keeps_data VOLUME_PATH IMAGE WORKDIR COMMAND...
  docker rm --force --volumes "$old" "$new" >/dev/null 2>&1
  docker volume rm --force "$name" >/dev/null
  docker run --detach --name "$old" --network none --volume "$name:$1" --workdir "$3" "$2" "${@:4}" >/dev/null
  expect "$(ask "$old" put colour red)" OK
  docker stop --time 60 "$old" >/dev/null
  docker run --detach --name "$new" --network none --volume "$name:$1" --env ETCD_TAKE_OVER=true "$image" >/dev/null
  expect "$1 $(ask "$new" get colour --print-value-only)" "$1 red"
}
keeps_data /var/lib/etcd "$name" /var/lib/etcd etcd
keeps_data /default.etcd "$name" / etcd
keeps_data /default.decklog "$image" / decklog
ask "$new" snapshot save /tmp/snapshot.db >/dev/null
docker cp "$new:/usr/local/bin/etcdctl" "$work/etcdctl" >/dev/null
"$work/etcdctl" version >/dev/null
echo "containers without --data-dir have kept their data in another image"
