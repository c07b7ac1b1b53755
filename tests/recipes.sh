#!/usr/bin/env bash
# Runs the recipes of the manual: every command in the console blocks of `examples`. The output must match the page,
# where `...` matches any text.
#
#   tests/recipes.sh BINARY      needs root, and etcd and etcdctl in PATH or $DECKLOG_PEERS
#
# A prompt names one host or several, which run the command in turn. The hosts `a$` to `d$` have the addresses 10.0.0.1
# to 10.0.0.4. Each has its own /etc and /var/lib, and a `systemctl` that runs the program of the unit. All of this is
# in namespaces that end with the script.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# Each example has fresh hosts. Each of its pages continues the one before it.
declare -A examples=([decklog]='cluster tls users backup troubleshooting' [etcd]=migrating)
if [[ ${1:-} != inside ]]; then
  binary=$(realpath "${1:?usage: tests/recipes.sh BINARY}")
  if ! unshare --mount --net --pid --fork --mount-proc true 2>/dev/null; then
    echo "SKIPPED the recipes of the manual: namespaces require root"
    exit 0
  fi
  for example in decklog etcd; do
    unshare --mount --net --pid --fork --mount-proc --kill-child "$0" inside "$binary" "$example"
  done
  exit 0
fi
pages=()
for page in ${examples[$3]}; do pages+=("$root/docs/$page.md"); done

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/bin"
for host in admin a b c d; do
  mkdir -p "$work/$host"/{etc/decklog,var}
  cp -r /etc/{passwd,group,hosts,nsswitch.conf,ssl,pam.d,security} "$work/$host/etc/"
done
cp "$2" "$work/bin/decklog"
ln -s decklog "$work/bin/etcdutl"
PATH=${DECKLOG_PEERS:+$DECKLOG_PEERS:$DECKLOG_PEERS/bin:}$PATH
for program in etcd etcdctl; do
  found=$(command -v "$program") || { echo "recipes: $program is missing: see tests/peers.sh" >&2; exit 1; }
  cp "$found" "$work/bin"
done
cat >"$work/bin/systemctl" <<'UNIT'
#!/usr/bin/env bash
# Simulates deploy/decklog.service and Debian's etcd.service as far as the recipes need them.
state=/var/lib/decklog-unit
mkdir -p "$state"
stop() {
  [[ -e $state/pid ]] || return 0
  kill "$(<"$state/pid")" 2>/dev/null
  while kill -0 "$(<"$state/pid")" 2>/dev/null; do sleep 0.05; done
  rm "$state/pid"
}
run_decklog() {
  # The unit has a dynamic user, so systemd keeps the data behind a link.
  mkdir -p /var/lib/private/decklog
  [[ -e /var/lib/decklog ]] || ln -s private/decklog /var/lib/decklog
  ETCD_DATA_DIR=/var/lib/decklog
  . /etc/decklog/member.env
  [[ ! -e $state/environment ]] || . "$state/environment"
  exec setsid decklog
}
run_etcd() {
  ETCD_DATA_DIR=/var/lib/etcd/default
  . /etc/decklog/member.env
  command=$(sed -n 's/^ExecStart=//p' "$state/drop-ins" | tail -n 1)
  eval "exec setsid setpriv --reuid etcd --regid etcd --clear-groups ${command:-etcd}"
}
start() {
  : >"$state/log"
  (set -a; "run_$unit") </dev/null >"$state/log" 2>&1 &
  echo $! >"$state/pid"
  [[ $* == *--no-block* ]] || until grep -q 'ready to serve client requests' "$state/log"; do
    kill -0 "$(<"$state/pid")" || return 1
    sleep 0.05
  done
}
for word in "$@"; do case $word in -*) ;; decklog | etcd) unit=$word ;; *) words+=("$word") ;; esac; done
case ${words[0]} in
  start) start "$@" ;;
  stop) stop ;;
  restart) stop; start "$@" ;;
  daemon-reload) cat /etc/systemd/system/etcd.service.d/*.conf >"$state/drop-ins" 2>/dev/null || true ;;
  set-environment) printf '%s\n' "${words[@]:1}" >"$state/environment" ;;
  unset-environment) rm "$state/environment" ;;
  *) echo "systemctl: this simulation does not support ${words[0]}" >&2; exit 1 ;;
esac
UNIT
chmod +x "$work/bin/systemctl"
mount --bind "$work/bin" /usr/local/bin
mount -t tmpfs tmpfs /root
cp "$2" /root/decklog
export PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin
ip link set lo up
ip link add hosts type bridge
ip address add 10.0.0.254/24 dev hosts
ip link set hosts up
mount -t tmpfs tmpfs /run
for host in a b c d; do
  ip netns add "$host"
  ip link add name "$host" type veth peer name eth0 netns "$host"
  ip link set dev "$host" master hosts up
  ip -n "$host" link set lo up
  # In the recipes, host c moves to another address.
  [[ $host != c ]] || ip -n "$host" address add 10.0.0.5/24 dev eth0
  ip -n "$host" address add "10.0.0.$(($(printf '%d' "'$host") - 96))/24" dev eth0
  ip -n "$host" link set eth0 up
done

on() { # on HOST COMMAND: `admin` is a machine that has only etcdctl
  local network=()
  [[ $1 == admin ]] || network=(ip netns exec "$1")
  timeout "$limit" "${network[@]}" unshare --mount \
    bash -c 'mount --bind "$1/etc" /etc && mount --bind "$1/var" /var/lib && cd /root && eval "$2"' \
    host "$work/$1" "$2" </dev/null 2>&1 | { grep -v '^{"level":"warn"' || true; }
}

# The `ini` block of cluster.md is the file member.env of host a. The other hosts have their own name and address.
write_files() {
  local number host
  for host in a b c d; do
    number=$(($(printf '%d' "'$host") - 96))
    sed -n '/^```ini$/,/^```$/p' "$root/docs/cluster.md" | sed '1d;$d' |
      sed -E "/INITIAL_CLUSTER/!s/10\.0\.0\.1/10.0.0.$number/g; s/^ETCD_NAME=a$/ETCD_NAME=$host/" \
        >"$work/$host/etc/decklog/member.env"
    [[ -s $work/$host/etc/decklog/member.env ]] || { echo "recipes: the page has no ini block" >&2; exit 1; }
  done
}

# The hosts a to c run real etcd, with the same settings.
start_etcd() {
  local host
  for host in a b c; do
    sed -i '/^etcd:/d' "$work/$host"/etc/{passwd,group}
    echo 'etcd:x:2379:2379::/var/lib/etcd:/usr/sbin/nologin' >>"$work/$host/etc/passwd"
    echo 'etcd:x:2379:' >>"$work/$host/etc/group"
    on "$host" 'install -d -m 0700 -o etcd -g etcd /var/lib/etcd && systemctl daemon-reload && systemctl start etcd --no-block'
  done
}

fits() { # fits EXPECTED ACTUAL: `...` matches any text, also several lines
  local pattern
  pattern=$(sed 's/[][\\*?]/\\&/g; s/\.\.\./*/g' <<<"$1")
  # shellcheck disable=SC2053
  [[ $2 == $pattern ]]
}

count=0
limit=60
carry_out() { # carry_out HOST COMMAND EXPECTED
  local actual status asks deadline=$((SECONDS + limit))
  count=$((count + 1))
  asks='etcdctl (endpoint|member list|get)|^decklog move'
  while :; do
    status=0
    actual=$(on "$1" "$2") || status=$?
    # From 124 on, `timeout` has ended the command.
    if ((status < 124)) && fits "$3" "$actual"; then return; fi
    # Members need some time, so reads and refused commands are repeated.
    if [[ ! $2 =~ $asks && $actual != Error:* ]] || ((SECONDS > deadline)); then
      printf 'recipes: after %d s: %s$ %s\n--- expected by the page\n%s\n--- output\n%s\n' "$SECONDS" "$1" "$2" "$3" "$actual" >&2
      tail -n 3 "$work"/?/var/decklog-unit/log >&2 || true
      # The threads that still run show where a server waits.
      ps -L -o pid,comm,wchan:32 -p "$(pgrep --delimiter , --exact decklog)" >&2 || true
      exit 1
    fi
    sleep 0.2
  done
}

write_files
[[ $3 != etcd ]] || start_etcd
hosts='' command='' expected=''
finish() {
  local host
  for host in ${command:+$hosts}; do carry_out "$host" "$command" "${expected%$'\n'}"; done
  command='' expected=''
}
while IFS= read -r line <&5; do
  if [[ $line =~ ^([a-d]*)\$\ (.*)$ ]]; then
    next=("$(sed 's/./& /g' <<<"${BASH_REMATCH[1]}")" "${BASH_REMATCH[2]}")
    finish
    hosts=${next[0]:-admin} command=${next[1]}
  elif [[ $line == '> '* ]]; then
    command+=$'\n'${line#> }
  elif [[ $line == '```'* ]]; then
    finish
  elif [[ -n $command ]]; then
    expected+=$line$'\n'
  fi
  if [[ $command == export\ * ]]; then eval "$command"; command=''; count=$((count + 1)); fi
done 5< <(sed -n '/^```console$/,/^```$/p' "${pages[@]}")
((count > 15)) || { echo "recipes: only $count commands were found" >&2; exit 1; }
echo "the recipes of the manual (${examples[$3]}): $count commands, all with the expected output"
