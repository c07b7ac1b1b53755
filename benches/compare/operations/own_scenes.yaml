# The rows of `compare --operations` that etcd does not have. scenes.yaml explains the notation.

- name: own commands
  size: 10000
  unit: keys
  flags: [--backup-to=$dir/backup]
  setup:
    - &things {times: $n/100, clients: 4, do: [Txn: {success: [each 100, request_put: &thing {key: /registry/example.com/things/a/$j, value: '{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"$j","namespace":"a"},"spec":{"size":1,"text":"$text(200)"}}'}]}]}
    - {do: [Put: {key: /registry/namespaces/a, value: '{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"a"}}'}]}
    # The first full backup is empty, so the target is cleared to get one with these objects. Without the file
    # `decklog-backup`, the member would treat the target as unmounted. Half of the objects then change in the log.
    - &empty {do: [stop, remove: backup, directory: backup, write: [backup/decklog-backup, '']]}
    - &backed_up {do: [start, connect, pause: 3s]}
    - &changes {times: $n/200, clients: 4, do: [Txn: {success: [each 100, request_put: {<<: *thing, value: '{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"$j","namespace":"a"},"spec":{"size":2,"text":"$text(200)"}}'}]}]}
    # The member saves its changes every 3 s.
    - &saved {do: [pause: 4s]}
  rows:
    - {name: du, linear: true, times: 3, do: [run: du --endpoints=$url]}
    - {name: health, times: 5, do: [run: health --endpoints=$url]}
    - {name: top, times: 5, do: [run: top --endpoints=$url]}
    - {name: ui until it serves, times: 5, do: [follow: [1, 'Open http://', ui --endpoints=$url]]}
    - {name: etcdctl get --prefix -w yaml, linear: true, do: [run: 'ctl --endpoints=$url get /registry/ --prefix -w yaml']}
    - {name: snapshot receive, linear: true, before: [&save {do: [run: snapshot save snapshot --endpoints=$url]}], do: [run: snapshot receive received <snapshot]}
    - {name: backup list, do: [run: backup list ./backup]}
    - {name: backup verify, linear: true, do: [run: backup verify ./backup --max-age=1h]}
    - {name: backup changes, linear: true, do: [run: backup changes ./backup]}
    - {name: backup changes --until, linear: true, do: [run: backup changes ./backup --until=$now]}
    - {name: backup changes --prefix, linear: true, do: [run: backup changes ./backup --prefix=/registry/example.com/things/a/00000]}
    - {name: backup changes --namespace, linear: true, do: [run: backup changes ./backup --namespace=a]}
    - {name: backup changes --summary, linear: true, do: [run: backup changes ./backup --summary]}
    - {name: backup changes --diff, linear: true, do: [run: backup changes ./backup --diff]}
    - name: backup follow until its first restore point
      linear: true
      before: [do: [directory: followed]]
      do: [follow: [1, wrote a full backup, backup follow --endpoints=$url --to=./followed]]
    - {name: restore, linear: true, do: [run: restore --from=./backup --data-dir=restored, remove: restored]}
    - {name: restore --to-snapshot, linear: true, do: [run: restore --from=./backup --to-snapshot=restored.db]}
    - {name: restore --to-manifests, linear: true, do: [run: restore --from=./backup --prefix=/registry/example.com/ --to-manifests=restored.yaml]}
    - {name: restore --to-manifests from a snapshot, linear: true, before: [*save], do: [run: restore --from=snapshot --prefix=/registry/example.com/ --to-manifests=saved.yaml]}
    - {name: restore --namespace, linear: true, do: [run: restore --from=./backup --namespace=a --etcd-prefix=/registry --to-manifests=namespace.yaml]}
    - {name: restore --only, linear: true, do: [run: restore --from=./backup --only=/registry/example.com/things/a/0000000 --to-manifests=one.yaml]}
    - {name: open, linear: true, before: [*save], do: [run: open snapshot -- true]}
    # These rows are last, because they change the backup.
    - name: restore --time --overwrite --to-manifests
      linear: true
      before: [do: [Put: {key: later}], *saved]
      do: [run: restore --from=./backup --time=$now --overwrite --prefix=/registry/example.com/ --to-manifests=replaced.yaml]
    - {name: backup changes --since, linear: true, before: [*changes, *saved], do: [run: backup changes ./backup --since=$now]}
    - {name: backup request-base, before: [do: [stop]], do: [run: backup request-base ./backup]}
    - {name: start and first full backup, linear: true, before: [*empty], <<: *backed_up}

# Each value is a Secret in protobuf, encrypted with the key in the configuration below.
- name: encrypted objects
  size: 2000
  unit: keys
  flags: [--backup-to=$dir/backup]
  setup:
    - do:
        - write:
            - encryption.yaml
            - '{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{resources: [secrets], providers: [aescbc: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}]}]}'
    - {times: $n/100, do: [Txn: {success: [each 100, request_put: {key: /registry/secrets/a/$j, value: 'base64:azhzOmVuYzphZXNjYmM6djE6azpmZWRjYmE5ODc2NTQzMjEwrBLGADynlyf5oHVNnP5Cti6yHWT60cVtLXgXUtfnQzbM7+ZXaHjm2A2R1HDuyAuc44Ql0ivXkSixi2lhQ03vxw=='}]}]}
    - {times: $n/100, do: [Txn: {success: [each 100, request_put: {key: /registry/secrets/a/$j, value: 'base64:azhzOmVuYzphZXNjYmM6djE6azpmZWRjYmE5ODc2NTQzMjEwrBLGADynlyf5oHVNnP5Cti6yHWT60cVtLXgXUtfnQzZ2xKGd3TwiUb1tW2Qb/EUKqJkwVxiofxb72zVx2s3JSQ=='}]}]}
    - *saved
  rows:
    - {name: etcdctl get --prefix -w yaml, linear: true, do: [run: 'ctl --endpoints=$url get /registry/ --prefix -w yaml --encryption-provider-config=encryption.yaml']}
    - {name: backup changes --diff --show-secrets, linear: true, do: [run: backup changes ./backup --diff --show-secrets --encryption-provider-config=encryption.yaml]}
    - {name: restore --to-manifests, linear: true, do: [run: restore --from=./backup --prefix=/registry/secrets/ --to-manifests=restored.yaml --encryption-provider-config=encryption.yaml]}

- name: own commands on a data directory
  size: 10000
  unit: keys
  setup: [*things]
  rows:
    - {name: inspect, linear: true, before: [do: [stop]], do: [run: inspect $data]}
    - {name: rescue, linear: true, before: [do: [stop]], do: [run: rescue $data rescued.db]}
    - {name: export and import, linear: true, before: [do: [stop]], do: [run: export $data, run: import $data]}

- name: own commands on three members
  size: 2000
  unit: keys
  members: 3
  setup: [*things]
  rows:
    - {name: doctor, times: 3, do: [run: doctor --endpoints=$url --interval=100ms]}
    - name: restore --into
      linear: true
      before: [*save, do: [DeleteRange: {key: /registry/, range_end: /registry0}]]
      do: [run: restore --from=snapshot --prefix=/registry/example.com/ --into=$url]
    - name: restore --into --only
      linear: true
      before: [*save, do: [DeleteRange: {key: /registry/example.com/things/a/0000000}]]
      do: [run: restore --from=snapshot --only=/registry/example.com/things/a/0000000 --into=$url]
    - {name: resize to the current size, times: 5, do: [run: resize 3 --endpoints=$url]}
    # This row is last, because the removed member exits. A member can be added only once the others have been connected for 5 s.
    - name: resize from four members to three
      before: [do: [run: resize --clear --endpoints=$url, pause: 5s, join, MemberPromote: {ID: $/member/ID}]]
      do: [run: resize 3 --endpoints=$url]

- name: migration
  size: 5000
  unit: keys
  members: 3
  setup: [*things, do: &back [run: move back --to=3.7 --endpoints=$url]]
  rows:
    - {name: move check, linear: true, times: 3, do: [run: move check --endpoints=$url]}
    - {name: move status, linear: true, times: 3, do: [run: move status --endpoints=$url]}
    - {name: move finish, linear: true, do: &finish [run: move finish --endpoints=$url]}
    - {name: move back, linear: true, before: [do: *finish], do: *back}

- name: console
  size: 10000
  unit: keys
  members: 3
  flags: [--enable-ui, '--prefix-quota=/registry/*/=1GiB']
  setup: [*things]
  rows:
    # One request examines at most 100,000 keys, so this row would stop growing in a larger scene.
    - {name: Search, linear: true, times: 10, do: [decklogconsole.Names.Search: {part: $k}]}
    - {name: Space, linear: true, times: 10, do: [decklogusage.Usage.Space: {overview: true}]}
    - {name: Space with a child for each key, linear: true, times: 10, do: [decklogusage.Usage.Space: {prefix: /registry/example.com/things/a/}]}
    - {name: Load, times: 500, do: [decklogusage.Usage.Load]}
    - {name: PrefixQuotas, times: 500, do: [decklogconsole.Quotas.PrefixQuotas]}
    - {name: MemberStatuses, times: 200, do: [decklogconsole.Overview.MemberStatuses]}
    - {name: MoveStatus, times: 1000, do: [decklogmove.Move.MoveStatus]}
    - {name: GetSize, times: 500, do: [decklogsize.Size.GetSize]}

- name: console's objects
  size: 10000
  unit: bytes each
  flags: [--enable-ui]
  rows:
    - name: Decode
      linear: true
      times: 200
      do: [decklogconsole.Objects.Decode: {pair: &object {key: /registry/example.com/things/a/b, value: '{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"b","namespace":"a"},"spec":{"text":"$text(n)"}}'}}]
    - {name: Decode of a small protobuf object, times: 200, do: [decklogconsole.Objects.Decode: {pair: {key: /registry/secrets/a/login, value: 'base64:azhzAAoMCgJ2MRIGU2VjcmV0EiUKCgoFbG9naW4aAWESDwoIcGFzc3dvcmQSA29sZBoGT3BhcXVl'}}]}
    - {name: Decode for a diff, linear: true, times: 200, do: [decklogconsole.Objects.Decode: {pair: *object, form: COMPARABLE}]}
    - {name: Decode for a creation, linear: true, times: 200, do: [decklogconsole.Objects.Decode: {pair: *object, form: CREATION}]}
    - {name: Decode for a replacement, linear: true, times: 200, do: [decklogconsole.Objects.Decode: {pair: *object, form: REPLACEMENT, live: *object}]}
