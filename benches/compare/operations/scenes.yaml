# The rows of `compare --operations` that run beside etcd; own_scenes.yaml has those that only Decklog has.
# A scene is a fresh cluster, which runs once at `size` and once at ten times that.
#
#   members, flags   1 and none by default; in a flag, `$dir` is the working directory of commands, and `$key` a private key
#   v2               enables the v2 API, and compares with etcd 3.5
#   setup            a list of work that creates the data
#
# Work is `do`, a list of steps, which `clients` concurrent clients repeat `times` times in total. A row is work with:
#
#   via      its interfaces: grpc (the default), tls, json, websocket, follower, grpc-proxy, gateway
#   linear   its job grows with the size; otherwise its cost should not
#   before   a list of work that is not measured. A row must not depend on others, because `--only` may skip them
#
# Steps:
#   RPC: REQUEST              a call, in protobuf's JSON mapping, but with `bytes` as text, or as `base64:DATA`
#   refused RPC: [TEXT, REQUEST]     a call that must fail with TEXT in its error
#   open RPC: [REQUEST, ...]  opens a stream, for `send: REQUEST`, `responses: COUNT` and `events: COUNT`
#   GET: PATH                 also PUT, POST and DELETE; a form may follow the path
#   wait: PATH                a GET on a new connection, whose body is read by `answers`
#   login: USER               with the password `secret`; `basic: USER:PASSWORD` is for v2
#   run: COMMAND              `ctl` and `utl` are etcdctl and etcdutl; ` <<<TEXT` or ` <FILE` is the standard input
#   follow: [COUNT, TEXT, COMMAND]   runs an endless command until it has printed TEXT that many times
#   connect                   replaces the connection
#   handshake: [GROUP, ...]   opens and closes a TLS connection that offers only these key exchange groups
#   join                      adds a learner with MemberAdd, and starts it
#   stop, start, evict        the member; `evict` removes its files from the page cache
#   directory: DIR            creates it in the working directory; `remove: DIR` deletes it
#   write: [FILE, TEXT]       creates it in the working directory
#   pause: TIME
#   etcd STEP, decklog STEP   for that server only
#
# Variables:
#   $n, $n/100      the size
#   $i, $j          the repetition: from 1, and from 0 with seven digits
#   $m, $k          like $i and $j, but scattered over the size
#   $text(256)      random text of that many bytes, or of `n`
#   $/header/...    a field of the previous response
#   $url, $data, $follower, $port   the endpoint, the data directory, a follower's ID, an unused port
#   $now            the time at which the row began, or of its last `connect`
#   [each 100, X]   a list with X that many times; the variables count its items

- name: keys
  size: 10000
  unit: keys
  setup: &keys
    - {times: $n/100, clients: 4, do: [Txn: {success: [each 100, request_put: {key: k/$j, value: $text(256)}]}]}
  rows:
    - {name: get, via: [grpc, tls, json, grpc-proxy, gateway], times: 2000, clients: 16, do: [Range: {key: k/$k}]}
    - {name: get by one client, times: 1000, do: [Range: {key: k/$k}]}
    - {name: get of a missing key, times: 2000, clients: 16, do: [Range: {key: k/$k-}]}
    - {name: serializable get, via: [grpc, grpc-proxy], times: 2000, clients: 16, do: [Range: {key: k/$k, serializable: true}]}
    - {name: serializable get of one key, via: [grpc-proxy], times: 2000, clients: 16, do: [Range: {key: k/0000000, serializable: true}]}
    - {name: get at an old revision, times: 2000, clients: 16, do: [Range: {key: k/$k, revision: $n/200}]}
    - {name: get on a new connection, via: [grpc, tls, json], times: 200, do: [connect, Range: {key: k/$k}]}
    - {name: handshake without ML-KEM, via: [tls], times: 200, do: [handshake: [X25519, secp256r1, secp384r1]]}
    - {name: list, via: [grpc, tls, json, grpc-proxy, gateway], linear: true, times: 2, do: [Range: &all {key: k/, range_end: k0}]}
    - {name: list as a stream, linear: true, times: 2, do: [RangeStream: *all]}
    - {name: list at an old revision, linear: true, times: 2, do: [Range: {<<: *all, revision: $n/200}]}
    - {name: list of keys only, via: [grpc, json], linear: true, times: 3, do: [Range: {<<: *all, keys_only: true}]}
    - {name: count, times: 50, do: [Range: {<<: *all, count_only: true}]}
    - {name: page of 500, via: [grpc, json], times: 40, do: [Range: {key: k/$k, range_end: k0, limit: 500}]}
    - {name: first 10 by key, times: 50, do: [Range: {<<: *all, limit: 10, sort_order: ASCEND}]}
    - {name: last 10 by key, times: 10, do: [Range: {<<: *all, limit: 10, sort_order: DESCEND}]}
    - {name: first 10 by version, linear: true, times: 2, do: [Range: {<<: *all, limit: 10, sort_order: ASCEND, sort_target: VERSION}]}
    - {name: first 10 by creation, linear: true, times: 2, do: [Range: {<<: *all, limit: 10, sort_order: ASCEND, sort_target: CREATE}]}
    - {name: last 10 by modification, linear: true, times: 2, do: [Range: {<<: *all, limit: 10, sort_order: DESCEND, sort_target: MOD}]}
    - {name: first 10 by value, linear: true, times: 2, do: [Range: {<<: *all, limit: 10, sort_order: ASCEND, sort_target: VALUE}]}
    - {name: list filtered by modification, linear: true, times: 2, do: [Range: {<<: *all, min_mod_revision: 5, max_mod_revision: 6}]}
    - {name: list filtered by creation, linear: true, times: 2, do: [Range: {<<: *all, min_create_revision: 5, max_create_revision: 6}]}
    - {name: transaction of 100 gets, times: 100, do: [Txn: {success: [each 100, request_range: {key: k/$k}]}]}
    - {name: compare of a range, linear: true, times: 2, do: [Txn: {compare: [{<<: *all, target: MOD, result: GREATER, mod_revision: 0}]}]}
    - {name: Hash, linear: true, times: 3, do: [Hash]}
    - {name: HashKV, linear: true, times: 3, do: [HashKV]}
    - {name: HashKV at an old revision, linear: true, times: 3, do: [HashKV: {revision: $n/200}]}
    - {name: Snapshot, via: [grpc, tls], linear: true, times: 2, do: [Snapshot]}
    - {name: Status, via: [grpc, json], times: 1000, do: [Status]}
    - {name: MemberList, via: [grpc, json], times: 1000, do: [MemberList: {linearizable: true}]}
    - {name: serializable MemberList, times: 1000, do: [MemberList]}
    - {name: alarm list, times: 200, do: [Alarm]}
    - name: alarm activation and deactivation
      times: 100
      do:
        - Status
        - Alarm: {action: ACTIVATE, alarm: NOSPACE, memberID: $/header/member_id}
        - Alarm: {action: DEACTIVATE, alarm: NOSPACE, memberID: $/alarms/0/memberID}
    - {name: Downgrade validation, times: 200, do: [refused Downgrade: [invalid downgrade target version, version: '3.0']]}
    - {name: gRPC health check, times: 1000, do: [grpc.health.v1.Health.Check]}
    - {name: gRPC health list, times: 1000, do: [grpc.health.v1.Health.List]}
    - {name: gRPC health watch, times: 1000, do: [open grpc.health.v1.Health.Watch: [{}], responses: 1]}
    - {name: /health, times: 500, do: [GET: /health]}
    - {name: /livez, times: 500, do: [GET: /livez]}
    - {name: /readyz, times: 500, do: [GET: /readyz]}
    - {name: /version, times: 1000, do: [GET: /version]}
    - {name: /metrics, times: 30, do: [GET: /metrics]}
    - {name: start, linear: true, before: [do: [stop]], do: [start]}
    - {name: start with a cold page cache, linear: true, before: [do: [stop, evict]], do: [start]}
    - {name: get with a cold page cache, before: [do: [stop, start, evict]], times: 1000, do: [Range: {key: k/$k}]}
    - {name: list with a cold page cache, linear: true, before: [do: [stop, start, evict]], do: [Range: *all]}

- name: writes
  size: 10000
  unit: keys
  setup: *keys
  rows:
    - {name: put, via: [grpc, tls, json, grpc-proxy, gateway], times: 1500, clients: 16, do: [Put: &put {key: k/$k, value: $text(256)}]}
    - {name: put by one client, times: 300, do: [Put: *put]}
    - {name: put of a new key, times: 1500, clients: 16, do: [Put: {key: new/$j, value: $text(256)}]}
    - {name: put with prev_kv, times: 1500, clients: 16, do: [Put: {<<: *put, prev_kv: true}]}
    - {name: put with ignore_value, times: 1500, clients: 16, do: [Put: {key: k/$k, ignore_value: true}]}
    - {name: put with ignore_lease, times: 1500, clients: 16, do: [Put: {<<: *put, ignore_lease: true}]}
    - name: compare and swap
      via: [grpc, json]
      times: 1500
      clients: 16
      do: [Txn: &swap {compare: [{key: k/$k, target: MOD, result: GREATER, mod_revision: 0}], success: [request_put: *put], failure: [request_range: {key: k/$k}]}]
    - {name: failed compare of a value, times: 1500, clients: 16, do: [Txn: {<<: *swap, compare: [{key: k/$k, target: VALUE, value: other}]}]}
    - {name: creation if absent, times: 1500, clients: 16, do: [Txn: {compare: [{key: c/$j, target: CREATE, create_revision: 0}], success: [request_put: {key: c/$j, value: $text(256)}]}]}
    - {name: compare of a version and put, times: 1500, clients: 16, do: [Txn: {<<: *swap, compare: [{key: k/$k, target: VERSION, result: GREATER, version: 0}]}]}
    - {name: compare of a lease and put, times: 1500, clients: 16, do: [Txn: {<<: *swap, compare: [{key: k/$k, target: LEASE, lease: 0}]}]}
    - {name: nested transaction, times: 1500, clients: 16, do: [Txn: {success: [request_txn: *swap]}]}
    - {name: transaction of 100 puts, times: 50, clients: 4, do: [Txn: {success: [each 100, request_put: *put]}]}
    - name: delete
      before: [&doomed {times: 20, do: [Txn: {success: [each 100, request_put: {key: d/$j/a, value: $text(256)}]}]}]
      via: [grpc, json]
      times: 1500
      clients: 16
      do: [DeleteRange: {key: d/$j/a}]
    - {name: delete with prev_kv, before: [*doomed], times: 1500, clients: 16, do: [DeleteRange: {key: d/$j/a, prev_kv: true}]}
    - {name: transaction of 100 range deletions, before: [*doomed], times: 20, do: [Txn: {success: [each 100, request_delete_range: {key: d/$j/, range_end: d/$j0}]}]}
    - name: delete of a tenth of the keys
      linear: true
      before: [&tenth {times: $n/1000, do: [Txn: {success: [each 100, request_put: {key: t/$j, value: $text(256)}]}]}]
      do: [DeleteRange: {key: t/, range_end: t0}]
    - {name: delete of a tenth with prev_kv, linear: true, before: [*tenth], do: [DeleteRange: {key: t/, range_end: t0, prev_kv: true}]}
    - name: physical compaction
      linear: true
      before: [&overwrite {times: $n/200, clients: 4, do: [Txn: {success: [each 100, request_put: *put]}]}]
      do: &compact [Status, Compact: {revision: $/header/revision, physical: true}]
    - {name: compaction after large transactions, linear: true, before: [*overwrite], do: &schedule [Status, Compact: {revision: $/header/revision}]}
    - {name: compaction after single puts, linear: true, before: [{times: $n/10, clients: 64, do: [Put: *put]}], do: *schedule}
    - {name: HashKV after a compaction, linear: true, before: [*overwrite, do: *compact, do: [Put: *put]], times: 3, do: [HashKV]}
    - name: Defragment after a compaction
      linear: true
      # Both servers need dead data to defragment. `physical` makes etcd wait until its compaction has finished.
      # Decklog's compaction omits it, because it would also remove that data.
      before: [*overwrite, &fragment {do: [Status, etcd Compact: {revision: $/header/revision, physical: true}, decklog Compact: {revision: $/header/revision}]}]
      do: [Defragment]
    - name: member add, update, refused promotion and removal
      times: 20
      do:
        - MemberAdd: {peerURLs: ['http://127.0.0.$i:$port'], isLearner: true}
        - refused MemberPromote: [in sync with leader, ID: $/member/ID]
        - MemberRemove: {ID: $/member/ID}
        - MemberList
        - MemberUpdate: {ID: $/members/0/ID, peerURLs: $/members/0/peerURLs}

- name: new member
  size: 5000
  unit: keys
  setup: *keys
  rows:
    - {name: 'add, start, catch-up and promotion', linear: true, do: [join, MemberPromote: {ID: $/member/ID}]}

# While a downgrade is enabled, etcd lowers its cluster version at its next check, and then refuses to enable it again.
# This scene is short, so that it ends before the first check.
- name: downgrade
  size: 500
  unit: keys
  setup: *keys
  rows:
    - {name: enable and cancel, times: 50, do: [Downgrade: {action: ENABLE, version: '3.6'}, Downgrade: {action: CANCEL}]}

- name: large values
  size: 100000
  unit: bytes each
  setup: [{times: 20, do: [Put: &large {key: k/$j, value: $text(n)}]}]
  rows:
    - {name: get, via: [grpc, tls, json], linear: true, times: 20, do: [Range: {key: k/$j}]}
    - {name: list of 20, via: [grpc, tls], linear: true, times: 3, do: [Range: *all]}
    - {name: watch of 20 old events, linear: true, do: [open Watch: [create_request: {<<: *all, start_revision: 2}], events: 20]}
    - {name: watch of 20 old events in fragments, linear: true, do: [open Watch: [create_request: {<<: *all, start_revision: 2, fragment: true}], events: 20]}
    - {name: put, via: [grpc, tls, json], linear: true, times: 20, do: [Put: *large]}
    - {name: put that 20 watch, linear: true, before: [do: [open Watch: [each 20, create_request: *all], responses: 20]], times: 5, do: [Put: *large, events: 20]}

- name: large keys
  size: 1000
  unit: bytes each
  setup: [{times: 100, do: [Txn: {success: [each 20, request_put: {key: k/$j$text(n), value: v}]}]}]
  rows:
    - {name: get, linear: true, times: 1000, clients: 16, do: [Range: {key: k/$j$text(n)}]}
    - {name: 'list of 2,000', linear: true, times: 3, do: [Range: *all]}
    - {name: put, linear: true, times: 1000, clients: 16, do: [Put: {key: k/$j$text(n), value: v}]}
    - {name: 'delete of 2,000', linear: true, do: [DeleteRange: *all]}

- name: history
  size: 10000
  unit: changes
  setup:
    - {do: [Put: {key: rare, value: v}]}
    - {times: $n/100, clients: 4, do: [Txn: {success: [each 100, request_put: {key: k/$j, value: $text(256)}]}]}
  rows:
    - {name: watch of one key from the first revision, times: 5, do: [open Watch: [create_request: &rare {key: rare, start_revision: 1}], events: 1]}
    - {name: 200 watches of one key from the first revision, do: [open Watch: [each 200, create_request: *rare], events: 200]}
    - {name: watch of all changes, via: [grpc, json], linear: true, do: [open Watch: [create_request: {<<: *all, start_revision: 1}], events: $n]}
    - name: watcher creation and cancellation
      via: [grpc, websocket]
      before: [do: [open Watch: [create_request: {key: w}], responses: 1]]
      times: 500
      do: [send: {create_request: {key: w, watch_id: $i}}, responses: 1, send: {cancel_request: {watch_id: $i}}, responses: 1]
    - {name: new watch stream, via: [grpc, json, websocket], times: 200, do: [open Watch: [create_request: {key: w}], responses: 1]}
    - name: progress request
      before: [do: [open Watch: [create_request: {key: w, progress_notify: true}], responses: 1]]
      times: 500
      do: [send: {progress_request: {}}, responses: 1]

- name: watchers
  size: 100
  unit: watchers
  rows:
    - {name: creation of all, linear: true, times: 5, do: [open Watch: [each $n, create_request: {key: w/$j}], responses: $n]}
    - name: put that all watch
      via: [grpc, tls, websocket, grpc-proxy, gateway]
      linear: true
      before: [do: [open Watch: [each $n, create_request: {key: w}], responses: $n]]
      times: 20
      do: &fanout [Put: {key: w, value: $text(256)}, events: $n]
    - {name: put that all watch with prev_kv, linear: true, before: [do: [open Watch: [each $n, create_request: {key: w, prev_kv: true}], responses: $n]], times: 20, do: *fanout}
    - {name: put that all filter out, linear: true, before: [do: [open Watch: [each $n, create_request: {key: w, filters: [NOPUT]}], responses: $n]], times: 100, do: [Put: {key: w}]}
    - name: put and delete that all filter out
      linear: true
      before: [do: [open Watch: [each $n, create_request: {key: w, filters: [NOPUT, NODELETE]}], responses: $n]]
      times: 100
      do: [Put: {key: w}, DeleteRange: {key: w}]
    - name: put that one prefix watches
      before: [do: [open Watch: [each $n, create_request: {key: w/$j/, range_end: w/$j0}], responses: $n]]
      times: 200
      do: [Put: {key: w/$k/a, value: $text(256)}, events: 1]
    - {name: put that one client watches, via: [grpc, json], before: [do: [open Watch: [create_request: {key: w}], responses: 1]], times: 200, do: [Put: {key: w, value: $text(256)}, events: 1]}

- name: leases
  size: 1000
  unit: leases
  setup: &leases [{times: $n, clients: 200, do: [LeaseGrant: {ID: $i, TTL: 3600}]}]
  rows:
    - {name: grant and revoke, via: [grpc, json], times: 1000, clients: 16, do: &grant [LeaseGrant: {TTL: 3600}, LeaseRevoke: {ID: $/ID}]}
    - {name: renewal, via: [grpc, websocket], before: &renewing [do: [open LeaseKeepAlive: [ID: 1], responses: 1]], times: 1000, do: [send: {ID: $m}, responses: 1]}
    - {name: renewal on a new stream, via: [grpc, json], times: 200, do: [open LeaseKeepAlive: [ID: $m], responses: 1]}
    - {name: '1,000 renewals at once', times: 5, do: [open LeaseKeepAlive: [each 1000, ID: $m], responses: 1000]}
    - {name: TimeToLive, via: [grpc, json], times: 2000, clients: 16, do: [LeaseTimeToLive: {ID: $m}]}
    - {name: list, linear: true, times: 20, do: [LeaseLeases]}
    - {name: put with a lease, times: 1000, clients: 16, do: [Put: {key: l/$j, value: $text(256), lease: $m}]}
    - {name: lock and unlock, via: [grpc, json], times: 500, clients: 16, do: [Lock: {name: lock$j, lease: $m}, Unlock: {key: $/key}]}
    - {name: contended lock, times: 200, clients: 16, do: [Lock: {name: lock, lease: $m}, Unlock: {key: $/key}]}
    - {name: campaign and resignation, times: 500, clients: 16, do: [Campaign: {name: e$j, lease: $m, value: v}, Resign: {leader: $/leader}]}
    - {name: election leader, before: [do: [Campaign: {name: e, lease: 1, value: v}]], times: 1000, do: [Leader: {name: e}]}
    - name: proclamation with an observer
      before: [do: [Campaign: {name: o, lease: 1, value: v}, open Observe: [name: o], responses: 1]]
      times: 100
      do: [Campaign: {name: o, lease: 1, value: v}, Proclaim: {leader: $/leader, value: v}, responses: 1]
    - {name: start, linear: true, before: [do: [stop]], do: [start]}

- name: leased keys
  size: 5000
  unit: keys
  setup:
    - {do: [LeaseGrant: {ID: 1, TTL: 3600}]}
    - {times: $n/100, clients: 4, do: [Txn: {success: [each 100, request_put: {key: k/$k, value: $text(256), lease: 1}]}]}
  rows:
    - {name: TimeToLive with keys, linear: true, times: 10, do: [LeaseTimeToLive: {ID: 1, keys: true}]}
    - {name: revocation, linear: true, do: [LeaseRevoke: {ID: 1}]}

- name: many leases
  size: 100000
  unit: leases
  setup: *leases
  rows:
    - {name: grant and revoke, times: 2000, clients: 16, do: *grant}
    - {name: '1,000 renewals at once', times: 20, do: [open LeaseKeepAlive: [each 1000, ID: $m], responses: 1000]}
    - {name: list, linear: true, times: 2, do: [LeaseLeases]}
    - {name: start, linear: true, before: [do: [stop]], do: [start]}

- name: users
  size: 10
  unit: users and ranges
  setup:
    - {do: [RoleAdd: {name: wide}]}
    - {times: $n, clients: 4, do: [Put: {key: k/$j/a, value: $text(256)}]}
    - {times: $n, do: [RoleGrantPermission: {name: wide, perm: {permType: READWRITE, key: k/$j/, range_end: k/$j0}}]}
    - {times: $n, clients: 4, do: [UserAdd: {name: u$i, options: {no_password: true}}, UserGrantRole: {user: u$i, role: wide}]}
    - do:
        - UserAdd: {name: root, password: secret}
        - UserGrantRole: {user: root, role: root}
        - UserAdd: {name: app, password: secret}
        - UserGrantRole: {user: app, role: wide}
        # This is the common name of the client certificate.
        - UserAdd: {name: rcgen self signed cert, options: {no_password: true}}
        - UserGrantRole: {user: rcgen self signed cert, role: wide}
        - AuthEnable
  rows:
    - {name: login, times: 3, do: [login: app]}
    - {name: get, via: [grpc, json], before: &app [do: [login: app]], times: 2000, clients: 16, do: [Range: {key: k/$k/a}]}
    - {name: get with a client certificate, via: [tls], times: 2000, clients: 16, do: [Range: {key: k/$k/a}]}
    - {name: put, before: *app, times: 1500, clients: 16, do: [Put: {key: k/$k/a, value: $text(256)}]}
    - {name: AuthStatus, before: &root [do: [login: root]], times: 200, do: [AuthStatus]}
    - {name: UserGet, before: *root, times: 200, do: [UserGet: {name: app}]}
    - {name: UserList, linear: true, before: *root, times: 100, do: [UserList]}
    - {name: RoleGet, linear: true, before: *root, times: 100, do: [RoleGet: {role: wide}]}
    - {name: RoleList, before: *root, times: 200, do: [RoleList]}
    - name: user creation, role grant, revocation and deletion
      before: *root
      times: 10
      do: [UserAdd: {name: new, options: {no_password: true}}, UserGrantRole: {user: new, role: wide}, UserRevokeRole: {name: new, role: wide}, UserDelete: {name: new}]
    - name: role creation, permission grant, revocation and deletion
      before: *root
      times: 10
      do: [RoleAdd: {name: new}, RoleGrantPermission: {name: new, perm: {key: a}}, RoleRevokePermission: {role: new, key: a}, RoleDelete: {role: new}]
    - {name: password change, before: *root, times: 2, do: [UserChangePassword: {name: app, password: secret}]}
    - {name: password change with a hash, before: *root, times: 50, do: [UserChangePassword: {name: app, hashedPassword: JDJhJDEwJGFiY2RlZmdoaWprbG1ub3BxcnN0dXVxZmxQRHpCNmdjTWhLYTFyWnFLaXVuMllHTDVzYTJ1}]}
    - {name: user creation with a password, before: *root, times: 2, do: [UserAdd: {name: new$i, password: secret}]}
    - {name: 'login, AuthDisable and AuthEnable', do: [login: root, AuthDisable, connect, AuthEnable]}

- name: JWT
  size: 1000
  unit: keys
  flags: ['--auth-token=jwt,priv-key=$key,sign-method=ES384']
  setup:
    - {times: $n/100, clients: 4, do: [Txn: {success: [each 100, request_put: *put]}]}
    - {do: [UserAdd: {name: root, password: secret}, UserGrantRole: {user: root, role: root}, AuthEnable]}
  rows:
    - {name: login, times: 3, do: [login: root]}
    - {name: get, before: *root, times: 2000, clients: 16, do: [Range: {key: k/$k}]}

- name: three members
  size: 2000
  unit: keys
  members: 3
  setup:
    - {times: $n/100, clients: 4, do: [Txn: {success: [each 100, request_put: {key: k/$j, value: $text(256)}]}]}
    - {do: [LeaseGrant: {ID: 1, TTL: 3600}]}
  rows:
    - {name: get, via: [grpc, follower], times: 2000, clients: 16, do: [Range: {key: k/$k}]}
    - {name: get by one client, via: [grpc, follower], times: 500, do: [Range: {key: k/$k}]}
    - {name: put, via: [grpc, follower], times: 1000, clients: 16, do: [Put: *put]}
    - {name: put by one client, via: [grpc, follower], times: 150, do: [Put: *put]}
    - {name: compare and swap, via: [follower], times: 1000, clients: 16, do: [Txn: *swap]}
    - {name: list, via: [follower], linear: true, times: 10, do: [Range: *all]}
    - {name: put with a watcher, via: [follower], before: [do: [open Watch: [create_request: {key: w}], responses: 1]], times: 150, do: [Put: {key: w}, events: 1]}
    - {name: lease renewal, via: [grpc, follower], before: *renewing, times: 500, do: [send: {ID: 1}, responses: 1]}
    - {name: TimeToLive, via: [follower], times: 1000, clients: 16, do: [LeaseTimeToLive: {ID: 1}]}
    - {name: lease grant and revoke, via: [follower], times: 500, clients: 16, do: *grant}
    - {name: MoveLeader, times: 2, do: [MoveLeader: {targetID: $follower}, connect]}

- name: peer TLS
  size: 2000
  unit: keys
  members: 3
  flags: [--peer-auto-tls]
  setup: *keys
  rows:
    - {name: get, via: [follower], times: 2000, clients: 16, do: [Range: {key: k/$k}]}
    - {name: put, times: 1000, clients: 16, do: [Put: *put]}
    - {name: put of 100 KB, times: 50, do: [Put: {key: large, value: $text(100000)}]}

- name: v2
  size: 500
  unit: keys
  v2: true
  setup: [{times: $n, clients: 16, do: [PUT: /v2/keys/top/dir/$j value=$text(256)]}]
  rows:
    - {name: get, times: 2000, clients: 16, do: [GET: /v2/keys/top/dir/$k]}
    - {name: quorum get, times: 1000, clients: 16, do: [GET: '/v2/keys/top/dir/$k?quorum=true']}
    - {name: list, linear: true, times: 10, do: [GET: /v2/keys/top/dir]}
    - {name: sorted recursive list, linear: true, times: 10, do: [GET: '/v2/keys/top?recursive=true&sorted=true']}
    - {name: list of the parent, times: 500, do: [GET: /v2/keys/top]}
    - {name: set, times: 1000, clients: 16, do: [PUT: /v2/keys/top/dir/$k value=$text(256)]}
    - {name: update, times: 1000, clients: 16, do: [PUT: /v2/keys/top/dir/$k value=$text(256)&prevExist=true]}
    - {name: create and delete, times: 500, clients: 16, do: [PUT: /v2/keys/new/$j value=v&prevExist=false, DELETE: /v2/keys/new/$j]}
    - {name: compare and swap, before: [{times: 500, clients: 16, do: [PUT: /v2/keys/swap/$j value=old]}], times: 500, clients: 16, do: [PUT: /v2/keys/swap/$j value=new&prevValue=old]}
    - {name: compare and delete, before: [{times: 500, clients: 16, do: [PUT: /v2/keys/old/$j value=old]}], times: 500, clients: 16, do: [DELETE: '/v2/keys/old/$j?prevValue=old']}
    - {name: directory creation and deletion, times: 500, clients: 16, do: [PUT: /v2/keys/dirs/$j dir=true, DELETE: '/v2/keys/dirs/$j?dir=true']}
    - {name: set with noValueOnSuccess, times: 1000, clients: 16, do: [PUT: /v2/keys/top/dir/$k value=$text(256)&noValueOnSuccess=true]}
    - {name: in-order POST, times: 1000, clients: 16, do: [POST: /v2/keys/queue value=$text(256)]}
    - {name: set with a TTL, before: &ttl [{times: 500, clients: 16, do: [PUT: /v2/keys/ttl/$j value=v&ttl=600]}], times: 500, clients: 16, do: [PUT: /v2/keys/ttl/$j value=w&ttl=600]}
    - {name: refresh, before: *ttl, times: 500, clients: 16, do: [PUT: /v2/keys/ttl/$j refresh=true&ttl=600&prevExist=true]}
    - {name: wait and set, times: 200, do: [wait: '/v2/keys/top/dir/$k?wait=true', PUT: /v2/keys/top/dir/$k value=$text(256), answers]}
    - {name: recursive wait and set, times: 200, do: [wait: '/v2/keys/top?wait=true&recursive=true', PUT: /v2/keys/top/dir/$k value=$text(256), answers]}
    - {name: members, times: 1000, do: [GET: /v2/members]}
    - {name: machines, times: 1000, do: [GET: /v2/machines]}
    - {name: statistics, times: 1000, do: [GET: /v2/stats/self]}
    - {name: deletion of a directory, linear: true, before: [{times: $n, clients: 16, do: [PUT: /v2/keys/doomed/$j value=v]}], do: [DELETE: '/v2/keys/doomed?recursive=true']}

- name: v2 history
  size: 50
  unit: changes
  v2: true
  setup: [{times: $n, do: [PUT: /v2/keys/a value=$text(256)]}]
  rows:
    - {name: wait for a past change, times: 500, do: [GET: '/v2/keys/a?wait=true&waitIndex=20']}

- name: v2 users
  size: 1
  unit: keys
  v2: true
  setup:
    - {times: $n, do: [PUT: /v2/keys/$j value=v]}
    - do:
        - etcd PUT: '/v2/auth/users/root {"user":"root","password":"secret"}'
        - etcd PUT: /v2/auth/enable
        - decklog UserAdd: {name: root, password: secret}
        - decklog UserGrantRole: {user: root, role: root}
        - decklog AuthEnable
  rows:
    - {name: get with a password, before: [do: [basic: 'root:secret', GET: /v2/keys/$k]], times: 10, do: [GET: /v2/keys/$k]}

- name: commands
  size: 50000
  unit: keys
  setup: *keys
  rows:
    - {name: etcdctl get, times: 10, do: [run: 'ctl --endpoints=$url get k/$k']}
    - {name: etcdctl put, times: 10, do: [run: 'ctl --endpoints=$url put a b']}
    - {name: etcdctl del, times: 10, do: [run: 'ctl --endpoints=$url del a']}
    - {name: etcdctl txn, times: 10, do: [run: "ctl --endpoints=$url txn <<<mod(\"k/$k\") > \"0\"\n\nput a b\n\nget a\n\n"]}
    - {name: etcdctl lock, times: 5, do: [run: 'ctl --endpoints=$url lock a true']}
    - {name: etcdctl lease grant, times: 10, do: [run: 'ctl --endpoints=$url lease grant 600']}
    - {name: etcdctl member list, times: 10, do: [run: 'ctl --endpoints=$url member list -w table']}
    - {name: etcdctl endpoint status, times: 10, do: [run: 'ctl --endpoints=$url endpoint status -w json']}
    - {name: etcdctl endpoint health, times: 10, do: [run: 'ctl --endpoints=$url endpoint health']}
    - {name: etcdctl get --prefix, linear: true, do: [run: 'ctl --endpoints=$url --command-timeout=60s get k/ --prefix']}
    - {name: etcdctl get --prefix --keys-only, linear: true, do: [run: 'ctl --endpoints=$url --command-timeout=60s get k/ --prefix --keys-only']}
    - {name: etcdctl get --prefix -w json, linear: true, do: [run: 'ctl --endpoints=$url --command-timeout=60s get k/ --prefix -w json']}
    - {name: etcdctl get --prefix -w protobuf, linear: true, do: [run: 'ctl --endpoints=$url --command-timeout=60s get k/ --prefix -w protobuf']}
    - {name: 'etcdctl get of 20,000 keys -w fields', do: [run: 'ctl --endpoints=$url get k/ k/0020000 -w fields']}
    - {name: 'etcdctl watch of 5,000 events', do: [follow: [5000, PUT, 'ctl --endpoints=$url watch k/ k/0005000 --rev=1']]}
    - {name: 'etcdctl watch of 5,000 events -w json', do: [follow: [5000, '"kv"', 'ctl --endpoints=$url watch k/ k/0005000 --rev=1 -w json']]}
    - {name: etcdctl snapshot save, linear: true, do: &save [run: 'ctl --endpoints=$url snapshot save snapshot']}
    - {name: etcdutl snapshot status, linear: true, before: [do: *save], do: [run: utl snapshot status snapshot]}
    - {name: etcdutl snapshot restore, linear: true, before: [do: *save], do: [run: utl snapshot restore snapshot --data-dir=restored, remove: restored]}
    - {name: etcdutl defrag after a compaction, linear: true, before: [*overwrite, *fragment, do: [decklog pause: 5s, stop]], do: [run: utl defrag --data-dir=$data]}
