# shellcheck shell=bash disable=SC2154
# A story of tests/kubeadm.sh, which continues chart.sh: most volumes are lost, and then all. docs/helm.md has the remedies.

# SeaweedFS runs on the node, with TLS.
start_s3() {
  local host
  host=$(address 1)
  run "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3-ca -keyout ca.key -out ca.crt
    openssl req -x509 -extensions usr_cert -CA ca.crt -CAkey ca.key -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 \
      -addext subjectAltName=IP:$host -keyout s3.key -out s3.crt
    printf '%s\n' AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=secret AWS_ENDPOINT_URL=https://$host:8443 >s3.env
    mkdir /volumes/s3"
  docker exec --detach --workdir /root --env AWS_ACCESS_KEY_ID=tester --env AWS_SECRET_ACCESS_KEY=secret "$name-1" bash -c \
    "exec weed -logtostderr server -s3 -ip=$host -dir=/volumes/s3 -master.telemetry=false -master.volumeSizeLimitMB=64 \
      -volume.max=20 -volume.minFreeSpace=1MiB -s3.port.iceberg=0 -s3.port.https=8443 -s3.cert.file=/root/s3.crt \
      -s3.key.file=/root/s3.key >/var/log/s3.log 2>&1"
  wait_for 120 on 1 curl --fail --cacert /root/ca.crt --aws-sigv4 aws:amz:us-east-1:s3 --user tester:secret \
    --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' --request PUT "https://$host:8443/backups"
}
waits_for() { [[ $(on 1 kubectl logs "$1") == *"$2"* ]]; } # waits_for POD FLAG
# The writer gets no answer meanwhile, so it adds no line.
forgive_since() { # forgive_since TIME: later writes may be lost
  acknowledged | awk -v time="$1" '$2 >= time {print "/written/" $1}' | sort >"$work/forgiven"
  run "awk '\$2 < $1' /run/store/acknowledged >/run/store/kept && mv /run/store/kept /run/store/acknowledged"
}
count_lost() {
  local lost
  lost=$(on 1 kubectl exec store-0 -- etcdctl get /written/ --prefix --keys-only | sort | comm -23 "$work/forgiven" - | wc -l)
  say "$lost of the $(wc -l <"$work/forgiven") writes just before it are lost"
}

add_volumes third 5
start_s3
manual Backup 1
check 3 "the start of the backup"
wait_for 120 manual Backup 2

lost=$EPOCHSECONDS
lose_volumes 0 2
wait_for 300 waits_for store-0 --continue-alone=store-1:
forgive_since "$lost"
manual 'A lost majority' 1
check 3 "the loss of the majority"
count_lost

# The backup has a gap after the recovery, until its next base.
wait_for 120 manual Backup 2
wait_for 300 has_written $(($(acknowledged | wc -l) + 60))
lost=$EPOCHSECONDS
lose_volumes 0 1 2
wait_for 300 waits_for store-0 --restore-from-backup
forgive_since $((lost - 10))
manual Restore 1
check 3 "the loss of all volumes"
count_lost
