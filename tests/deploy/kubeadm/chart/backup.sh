# shellcheck shell=bash disable=SC2034,SC2154
# The backup in S3 serves a drill, the loss of all volumes, and the return to an earlier moment.

# SeaweedFS runs on the node, with TLS.
start_s3() {
  local host
  host=$(address 1)
  run "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3-ca -keyout ca.key -out ca.crt
    openssl req -x509 -extensions usr_cert -CA ca.crt -CAkey ca.key -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 \
      -addext subjectAltName=IP:$host -keyout s3.key -out s3.crt
    printf '%s\n' AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=secret AWS_ENDPOINT_URL=https://$host:8443 >s3.env
    mkdir /volumes/$namespace"
  docker exec --detach --workdir /root --env AWS_ACCESS_KEY_ID=tester --env AWS_SECRET_ACCESS_KEY=secret "$name-1" bash -c \
    "exec weed -logtostderr server -s3 -ip=$host -dir=/volumes/$namespace -master.telemetry=false -master.volumeSizeLimitMB=64 \
      -volume.max=20 -volume.minFreeSpace=1MiB -s3.port.iceberg=0 -s3.port.https=8443 -s3.cert.file=/root/$namespace/s3.crt \
      -s3.key.file=/root/$namespace/s3.key >/var/log/s3.log 2>&1"
  wait_for 120 on 1 curl --fail --cacert "/root/$namespace/ca.crt" --aws-sigv4 aws:amz:us-east-1:s3 --user tester:secret \
    --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' --request PUT "https://$host:8443/backups"
}
is_saved() { on 1 kubectl exec store-0 -- decklog backup changes s3://backups/store --prefix "$1" | grep "revision.*$1"; }
all_wait() { for pod in store-{0,1,2}; do waits_for "$pod" --restore-from-backup || return; done; }

start_s3
# One member restarts sooner than three.
install --set size=1
manual Backup 1
upgrade --set size=3
start_writer
check 3 "the start of the backup"
wait_for 120 manual Backup 2
moment=$EPOCHSECONDS
revision=$(on 1 kubectl exec store-0 -- etcdctl put colour blue --write-out json | grep -oP '"revision":\K\d+')
wait_for 120 is_saved colour

# Helm reuses the installed values only if an upgrade sets none.
refused 'Backups would stop' 'helm upgrade store $chart --set image.repository=$image'
for value in keySecret s3Secret s3CaConfigMap; do
  refused "Keep backup.$value" "helm upgrade store \$chart --reuse-values --set backup.$value="
  run "helm upgrade store \$chart --reuse-values --dry-run=server --set backup.$value=,confirm.$value=none"
done
refused 'Keep backup.keySecret' 'helm upgrade store $chart --set image.repository=$image,backup.to=s3://backups/store'
refused 'already backs up' 'helm install drill $chart --set backup.to=s3://backups/store/,backup.restore=true'
manual 'Drills and snapshots' 1
has_value drill-0 colour blue
run 'kubectl exec store-0 -- etcdctl put colour green; kubectl exec drill-0 -- etcdctl put colour drill'
saved=$EPOCHSECONDS
run 'kubectl exec store-0 -- etcdctl put mark 1'
wait_for 120 is_saved mark
run 'helm uninstall drill'
check 3 "the drill"

lose_volumes 0 1 2
wait_for 300 all_wait
forgive_since "$saved"
refused 'could start with empty' 'helm upgrade store $chart --reuse-values --set backup.to=s3://backups/other'
manual Restore 1
check 3 "the loss of all volumes"
has_value store-0 colour green

verify=$("$root/tests/manual/block.sh" helm.md Restore 2)
delete=$("$root/tests/manual/block.sh" helm.md Restore 3)
# Fails if the deletion step reaches kubectl.
deletes_nothing="kubectl() { exit 1; }; $delete; true"
run "$deletes_nothing" size=3 replicas=3 || fail "the PVCs are deleted without a verification"
run "$verify; $deletes_nothing" size=3 verified_size=3 "revision=$revision" timeline=99 ||
  fail "the PVCs are deleted after a failed verification"
run "$verify; $delete || exit; $deletes_nothing" "revision=$revision" timeline=1 ||
  fail "a verification does not allow exactly one deletion"
wait_for 300 all_wait
forgive_since "$moment"
manual Restore 4 "revision=$revision" timeline=1
check 3 "the return to revision $revision"
has_value store-0 colour blue

run 'helm install typo $chart --set image.repository=$image,size=1,backup.restore=true,expectData=true \
  --set backup.to=s3://backups/stoer,backup.keySecret=backup-key,backup.s3Secret=s3,backup.s3CaConfigMap=s3-ca'
wait_for 300 waits_for typo-0 --expect-data
say "a restore from a mistyped target waits"
