#!/usr/bin/env bash
# Builds the image, and lets Docker run its health check: in plain text, and with the variables for TLS of install.md.
#
#   tests/deploy/image.sh BINARY      needs a Docker engine and openssl
#
# The containers have no network. Their names have this script's process id, and they are removed at the end.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
binary=$(realpath "${1:?usage: tests/deploy/image.sh BINARY}")
docker version >/dev/null 2>&1 || { echo "SKIPPED the health check of the image: the Docker engine does not answer"; exit 0; }

name=decklog-image-$$
work=$(mktemp -d)
clean() {
  docker rm --force --volumes "$name"-{plain,tls,unset} >/dev/null 2>&1 || true
  docker image rm "$name" >/dev/null 2>&1 || true
  rm -rf "$work"
}
trap clean EXIT
"$root/deploy/image.sh" "$binary" "$name"
cd "$work"
request=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1)
"${request[@]}" -subj /CN=ca -keyout ca.key -out ca.crt 2>/dev/null
"${request[@]}" -subj /CN=a -extensions usr_cert -CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 \
  -keyout member.key -out member.crt 2>/dev/null
chmod a+rX . ca.crt member.*
"$root/tests/manual/block.sh" install.md 'The health check' 1 >variables

becomes() { # becomes HEALTH CONTAINER ARGUMENT...
  local deadline=$((SECONDS + 90))
  docker run --detach --name "$name-$2" --network none --health-interval 1s --health-start-period 1s \
    --volume "$work:/etc/decklog:ro" "${@:3}" >/dev/null
  until [[ $(docker inspect --format '{{.State.Status}} {{.State.Health.Status}}' "$name-$2") == "running $1" ]]; do
    if ((SECONDS > deadline)); then
      echo "image: the container '$2' does not become $1: $(docker inspect --format '{{json .State}}' "$name-$2")" >&2
      docker logs --tail 5 "$name-$2" >&2
      exit 1
    fi
    sleep 0.5
  done
}
tls=(--{listen,advertise}-client-urls=https://127.0.0.1:2379 --client-cert-auth --trusted-ca-file=/etc/decklog/ca.crt
  --cert-file=/etc/decklog/member.crt --key-file=/etc/decklog/member.key)
becomes healthy plain "$name"
becomes healthy tls --env-file variables "$name" "${tls[@]}"
becomes unhealthy unset "$name" "${tls[@]}"
echo "the health check of the image works with and without TLS"
