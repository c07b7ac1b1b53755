#!/usr/bin/env bash
# A client on a node, which writes through a Service until its folder is removed. It keeps its password and its CA.
#
#   writer.sh URL FOLDER      FOLDER has `password` and `ca.crt`; each line of `acknowledged` gets a number and its time
cd "$2" || exit
exec 2>errors
call() { curl --no-progress-meter --fail --connect-timeout 3 --max-time 20 --cacert ca.crt --header "Authorization: $token" "$1" --data "$2"; }
token=
for ((number = 1; ; number++)); do
  [[ -e password ]] || exit
  [[ -n $token ]] ||
    token=$(call "$1/v3/auth/authenticate" "{\"name\": \"root\", \"password\": \"$(<password)\"}" | grep -oP '"token":"\K[^"]*')
  key=$(printf '/written/%d' "$number" | base64)
  if call "$1/v3/kv/put" "{\"key\": \"$key\"}" >/dev/null; then
    echo "$number $EPOCHSECONDS" >>acknowledged
  else
    echo "write $number has failed at $(date +%T)" >&2
    token=
  fi
  sleep 1
done
