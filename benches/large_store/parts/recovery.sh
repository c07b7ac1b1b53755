# shellcheck shell=bash disable=SC2154
# Three members hold 10 KB values, get 600 puts a second, and compact every 30 s. The third member is stopped, killed,
# defragmented and replaced. Each case lasts until that member serves a linearizable read within a second, or, as a
# learner, has the revision that the leader had just before. The members share one disk, so they get a longer election
# timeout. The floor is the time to copy the defragmented store of the third member to a new file over loopback.
# etcd may never catch up if its database exceeds its memory, so a case is abandoned after this time.
max_seconds=${RECOVERY_SECONDS:-600}
members=(recovery-{1,2,3})
member() { # member NAME FLAGS...
  launch "$1" "$memory_mib" "$program" --initial-cluster "$(initial_cluster "${members[@]}")" \
    --election-timeout 3000 --auto-compaction-mode periodic --auto-compaction-retention 30s "${@:2}"
}
load() { "$decklog" bench --json --endpoint "${client_url[recovery-1]}" --keys "$keys" --value-size 10000 --warm-up 0 "$@"; }
measure() { # measure CASE COMMAND...
  local began took loading label=$1
  rm -f recovery-done
  seed=$((seed + 1))
  load put --rate 600 --steered --seed "$seed" >recovery.json \
    < <(echo && until [[ -e recovery-done || ! -e /proc/$$ ]]; do sleep 0.1; done) &
  loading=$! began=$(milliseconds)
  "${@:2}" || label+=" (unfinished)"
  took=$(($(milliseconds) - began))
  touch recovery-done
  wait "$loading"
  jq --raw-output --arg case "$label" --argjson took "$took" --arg memory "$(memory)" \
    '"\($case): \($took / 100 | round / 10) s, p99 \(.latency_us.p99 / 100 | round / 10) ms, "
      + "\(.operations_per_second | round) puts/s, errors: \(.errors); peak MiB: \($memory)"' recovery.json
}
memory() {
  for name in "${members[@]}"; do [[ ! -v pids[$name] ]] || peak_mib "$name" 2>/dev/null || echo exited; done | xargs
}
eventually() { # eventually COMMAND...
  local deadline=$((SECONDS + max_seconds))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < deadline)) || return 1
    sleep 0.1
  done
}
start_third() { member recovery-3; eventually member_is_ready recovery-3; }
defragment_third() {
  ctl recovery-3 defrag --command-timeout "${max_seconds}s" >/dev/null 2>&1 && eventually member_is_ready recovery-3
}
learner_has_caught_up() {
  local wanted
  wanted=$(status recovery-1 Revision)
  sleep 0.3
  (($(status recovery-3 Revision --command-timeout 1s) + 0 >= wanted))
}
join_third() { member recovery-3 --initial-cluster-state existing; eventually learner_has_caught_up; }
floor() { # floor STORE
  settle
  drop_page_cache "$1"
  echo "floor for $(gigabytes "$1"), without a load: $(copy_store "$1") s"
  rm recovery-copy
  settle
  drop_page_cache "$1"
  measure "floor under the load" quietly copy_store "$1"
  rm recovery-copy
}
copy_store() { python3 "$root/benches/large_store/floor.py" "$1" recovery-copy; } # copy_store STORE
quietly() { "$@" >/dev/null; }
# With the mount option `discard`, the device stays busy for a while after large files are removed.
settle() { sync --file-system . && sleep 10; }

measure_cluster() {
  print_version "$program"
  rm -rf "${members[@]}" recovery-?.log
  seed=0
  for name in "${members[@]}"; do member "$name"; done
  await_member "${members[@]}"
  ctl recovery-1 --endpoints "$(endpoints recovery-{2,3})" move-leader "$(printf %x "$(status recovery-1 MemberID)")" >/dev/null
  third=$(printf %x "$(status recovery-3 MemberID)")
  load fill --clients 50 --seconds 3600 | jq --raw-output '"fill: \(.seconds | round) s, errors: \(.errors)"'
  await_member "${members[@]}"
  term=$(status recovery-1 RaftTerm)

  measure steady sleep 35
  crash recovery-3
  measure "restart after kill -9" start_third
  patience=60 stop recovery-3
  measure away sleep 30
  measure "return after 30 s" start_third
  measure defragmentation defragment_third
  crash recovery-3
  await recovery-1 ctl recovery-1 member remove "$third"
  if [[ -d recovery-3/member/store ]]; then floor recovery-3/member/store; else floor recovery-3/member/snap; fi
  rm -rf recovery-3
  await recovery-1 ctl recovery-1 member add recovery-3 --learner --peer-urls "${peer_url[recovery-3]}"
  settle
  measure "new member" join_third

  echo "elections: $(($(status recovery-1 RaftTerm) - term)); the leader's directory: $(gigabytes recovery-1)"
  crash "${members[@]}"
  rm -rf "${members[@]}"
}

assign_urls "${members[@]}"
read -ra sizes <<<"${RECOVERY_MB:-8000}"
read -ra limits <<<"${RECOVERY_MIB:-6144}"
((${#limits[@]} == 1 || ${#limits[@]} == ${#sizes[@]})) || die "RECOVERY_MIB needs one limit, or one for each size in RECOVERY_MB"
for index in "${!sizes[@]}"; do
  keys=$((sizes[index] * 100))
  memory_mib=${limits[index]:-${limits[0]}}
  echo "-- ${sizes[index]} MB with $memory_mib MiB of memory"
  for program in "${compared[@]}"; do measure_cluster; done
done
