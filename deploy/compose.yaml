# Three members with their own volumes and network. Clients reach them on loopback.
#
#   deploy/image.sh && docker compose -f deploy/compose.yaml up -d      (or docker-compose)
#   docker compose -f deploy/compose.yaml exec a etcdctl endpoint status --cluster -w table
#
# A member whose volume is lost returns by itself (docs/self-managing.md).
# This cluster is for trials, because all members fail with their machine. In production, each member has its own host.
# It has no TLS, so any container on the network `members` can join it. docs/tls.md gives members and clients a CA each.
x-member: &member
  image: ${DECKLOG_IMAGE:-decklog:latest}
  restart: unless-stopped
  networks: [members]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A member that stops flushes its store first.
  stop_grace_period: 30s

x-flags:
  - &listen-peer --listen-peer-urls=http://0.0.0.0:2380
  - &listen-client --listen-client-urls=http://0.0.0.0:2379
  - &cluster --initial-cluster=a=http://a:2380,b=http://b:2380,c=http://c:2380
  - &state --initial-cluster-state=auto

services:
  a:
    <<: *member
    command:
      - --name=a
      - *listen-peer
      - *listen-client
      - --initial-advertise-peer-urls=http://a:2380
      - --advertise-client-urls=http://a:2379
      - *cluster
      - *state
    volumes: ["a:/data"]
    ports: ["${DECKLOG_PORT_A:-127.0.0.1:2379}:2379"]
  b:
    <<: *member
    command:
      - --name=b
      - *listen-peer
      - *listen-client
      - --initial-advertise-peer-urls=http://b:2380
      - --advertise-client-urls=http://b:2379
      - *cluster
      - *state
    volumes: ["b:/data"]
    ports: ["${DECKLOG_PORT_B:-127.0.0.1:22379}:2379"]
  c:
    <<: *member
    command:
      - --name=c
      - *listen-peer
      - *listen-client
      - --initial-advertise-peer-urls=http://c:2380
      - --advertise-client-urls=http://c:2379
      - *cluster
      - *state
    volumes: ["c:/data"]
    ports: ["${DECKLOG_PORT_C:-127.0.0.1:32379}:2379"]

networks:
  members:

volumes:
  a:
  b:
  c:
