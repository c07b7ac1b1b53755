# shellcheck shell=bash disable=SC2154
# Nodes of PostgreSQL under Patroni, for json_clients.sh and patroni.sh. They run as the user postgres, who has no access
# to the project, to $DECKLOG_PEERS or to another Python. So all their files are in $work, the current directory.

postgres=$(dirname "$(compgen -G '/usr/lib/postgresql/*/bin/initdb' | tail -n 1)")
programs=/usr/bin
declare -A sql_port=() rest_port=()
use_work_directory
chmod 0755 "$work"
cd "$work" || exit

say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }

use_python_packages() { # use_python_packages DIRECTORY: its Patroni replaces that of the system
  cp -r "$1" python
  export PYTHONPATH=$work/python
  programs=$work/python/bin
}

configure_node() { # configure_node NAME: the input has the sections for the store and the bootstrap
  free_ports "sql_port[$1]" "rest_port[$1]"
  mkdir "$1"
  cat - >"$1.yml"
  cat >>"$1.yml" <<YAML
scope: demo
name: $1
restapi: {listen: "127.0.0.1:${rest_port[$1]}", connect_address: "127.0.0.1:${rest_port[$1]}"}
watchdog: {mode: "off"}
postgresql:
  listen: "127.0.0.1:${sql_port[$1]}"
  connect_address: "127.0.0.1:${sql_port[$1]}"
  data_dir: $work/$1/data
  bin_dir: $postgres
  authentication: {superuser: {username: postgres, password: a}, replication: {username: replicator, password: b}}
  parameters: {unix_socket_directories: $work/$1}
  pg_hba: ["host all all 127.0.0.1/32 trust", "host replication replicator 127.0.0.1/32 trust"]
YAML
  chown postgres "$1" "$1.yml"
}

start_node() { start "$1" setpriv --reuid postgres --regid postgres --init-groups env HOME="$work/$1" "$programs/patroni" "$1.yml"; }
patronictl() { timeout 60 "$programs/patronictl" --config-file a.yml "$@" 2>>patronictl.log; }
has_role() { curl --silent --fail --max-time 30 --output /dev/null "http://127.0.0.1:${rest_port[$1]}/$2"; } # has_role NAME ROLE
sql() { # sql NAME STATEMENT
  "$postgres/psql" --no-psqlrc --tuples-only --no-align --command "$2" "host=127.0.0.1 port=${sql_port[$1]} user=postgres"
}

# Patroni sometimes never ends if its store stops at the same moment, and a killed one leaves its database running.
stop_nodes() {
  local node
  for node in "${!sql_port[@]}"; do
    [[ ! -v pids[$node] ]] || patience=30 stop "$node"
    runuser -u postgres -- "$postgres/pg_ctl" stop --pgdata "$node/data" --mode immediate >/dev/null 2>&1
  done
}
clean_up() { stop_nodes; }
