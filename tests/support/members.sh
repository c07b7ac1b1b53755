# shellcheck shell=bash disable=SC2034 # The scripts that source this file use its variables.
# The one way to start members and other servers in a script. Source it after `set -euo pipefail`.
#
#   $root, $DECKLOG_PEERS             the project, and the directory into which fetch.sh installs programs
#   die TEXT, skip TEXT               end the script with a failure, or with "SKIPPED TEXT"
#   use_work_directory [DIR]          sets $work to a temporary directory, or to DIR, which stays. At its exit, the script
#                                     prints the logs if it has failed, calls its own `clean_up`, and stops its jobs.
#                                     `clean_up` runs without `set -e`, and has the exit status in $status.
#   free_ports VARIABLE...            sets each variable to a port, which is reserved until the script and its jobs end
#   wait_for SECONDS COMMAND...       repeats the command until it succeeds, or dies with its last output
#   certificate NAME SUBJECT [OPT...] writes NAME.crt and NAME.key; "${signed[@]}" lets `ca` sign it
#
#   start NAME COMMAND...             runs a program (not a function) as ${pids[NAME]}, and appends to $work/NAME.log
#   await NAME COMMAND...             waits $patience seconds for the command, but dies as soon as NAME has ended
#   stop NAME..., crash NAME...       send SIGTERM (and SIGKILL after $patience seconds) or SIGKILL, and wait for the end
#   stop_cleanly NAME...              like `stop`, but dies unless the exit status is 0
#
#   assign_urls NAME...               sets ${client_url[NAME]} and ${peer_url[NAME]}, unless the script has set them, to
#                                     free ports with $scheme. The functions below call it.
#   start_member NAME COMMAND...      COMMAND is Decklog or etcd, with any prefix and flags. This adds the name, the URLs,
#                                     and --data-dir $work/NAME unless COMMAND has one. It does not wait.
#   await_member NAME...              awaits `member_is_ready NAME`, which a script may redefine
#   start_cluster 'NAME...' COMMAND...  starts and awaits the members of a new cluster
#   initial_cluster NAME...           prints the value of --initial-cluster, for members that have URLs
#   endpoints NAME...                 prints their client URLs, with commas
#
# tests/manual/first_session.sh also runs on macOS, so the work directory, `start` and `stop` use no options of GNU's tools.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
export DECKLOG_PEERS=${DECKLOG_PEERS:-${XDG_CACHE_HOME:-$HOME/.cache}/decklog/peers}
[[ $DECKLOG_PEERS == /* ]] || DECKLOG_PEERS=$PWD/$DECKLOG_PEERS
declare -A pids=() client_url=() peer_url=()
patience=120 scheme=http
signed=(-extensions usr_cert -CA ca.crt -CAkey ca.key)

die() { echo "${0##*/}: $*" >&2; exit 1; }
skip() { echo "SKIPPED $*"; exit 0; }

use_work_directory() {
  kept_directory=${1:-}
  work=${1:-$(mktemp -d)} || die "cannot create a temporary directory"
  [[ $work == /* ]] || work=$PWD/$work
  trap finish_script EXIT
}

finish_script() {
  local status=$? running
  set +e
  ((status == 0)) || tail -n 20 "$work"/*.log >&2 2>/dev/null
  if declare -F clean_up >/dev/null; then clean_up; fi
  mapfile -t running < <(jobs -p)
  patience=20 end_processes TERM "${running[@]}"
  [[ -n $kept_directory ]] || rm -rf "$work"
}

# Rust's tests have the ports from 24000, and outgoing connections those from 32768. members.py takes the same locks.
free_ports() {
  local locks=/tmp/decklog-ports-$UID candidate lock
  mkdir -p "$locks"
  while (($# > 0)); do
    candidate=$((12000 + RANDOM % 10000))
    exec {lock}>>"$locks/$candidate"
    if flock --nonblock "$lock" && ! grep -qs ":$(printf %04X "$candidate") " /proc/net/tcp{,6}; then
      printf -v "$1" %d "$candidate"
      shift
    else
      exec {lock}>&-
    fi
  done
}

# The command runs in this shell, so it can set variables.
wait_for() {
  local deadline=$((SECONDS + $1))
  until "${@:2}" >"$work/last-attempt" 2>&1; do
    [[ -z ${awaited:-} ]] || kill -0 "${pids[$awaited]}" 2>/dev/null || die "$awaited has ended"
    ((SECONDS < deadline)) || die "no success within $1 s: ${*:2}"$'\n'"$(tail "$work/last-attempt")"
    sleep 0.1
  done
}

certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -keyout "$1.key" -out "$1.crt" \
    -subj "${@:2}" 2>>"$work/openssl.log"
}

start() {
  "${@:2}" >>"$work/$1.log" 2>&1 &
  pids[$1]=$!
}

await() { awaited=$1 wait_for "$patience" "${@:2}"; }

# Fails unless all exit with 0. Without the redirection, bash would report each killed job.
end_processes() { # end_processes SIGNAL PID...
  local deadline=$((SECONDS + patience)) pid status=0
  for pid in "${@:2}"; do kill "-$1" "$pid" && kill -CONT "$pid" || true; done
  for pid in "${@:2}"; do
    while kill -0 "$pid"; do
      ((SECONDS < deadline)) || kill -KILL "$pid" || true
      sleep 0.02
    done
    wait "$pid" || status=$?
  done
  return "$status"
} 2>/dev/null

end_named() { # end_named SIGNAL NAME...
  local name chosen=()
  for name in "${@:2}"; do
    chosen+=("${pids[$name]}")
    unset "pids[$name]"
  done
  end_processes "$1" "${chosen[@]}"
}
stop() { end_named TERM "$@" || true; }
crash() { end_named KILL "$@" || true; }
stop_cleanly() { end_named TERM "$@" || die "$* ended with status $?"; }

assign_urls() {
  local name client_port peer_port
  for name; do
    [[ -z ${client_url[$name]:-} || -z ${peer_url[$name]:-} ]] || continue
    free_ports client_port peer_port
    : "${client_url[$name]:=$scheme://127.0.0.1:$client_port}" "${peer_url[$name]:=$scheme://127.0.0.1:$peer_port}"
  done
}

start_member() {
  local directory=(--data-dir "$work/$1")
  [[ " ${*:2}" != *' --data-dir'* ]] || directory=()
  assign_urls "$1"
  start "$@" --name "$1" "${directory[@]}" --{listen,advertise}-client-urls="${client_url[$1]}" \
    --{listen,initial-advertise}-peer-urls="${peer_url[$1]}"
}

member_is_ready() { curl --silent --show-error --fail --insecure --noproxy '*' --max-time 5 "${client_url[$1]}/health"; }

await_member() {
  local name
  for name; do await "$name" member_is_ready "$name"; done
}

start_cluster() {
  local name names
  read -ra names <<<"$1"
  assign_urls "${names[@]}"
  for name in "${names[@]}"; do start_member "$name" "${@:2}" --initial-cluster "$(initial_cluster "${names[@]}")"; done
  await_member "${names[@]}"
}

initial_cluster() {
  local name
  for name; do echo "$name=${peer_url[$name]}"; done | paste --serial --delimiters ,
}

endpoints() {
  local name
  for name; do echo "${client_url[$name]}"; done | paste --serial --delimiters ,
}
