# shellcheck shell=bash disable=SC2154
# A story of tests/deploy/kubeadm.sh, which continues init.sh: two nodes join, one member is upgraded, and one node leaves.

pki=/etc/kubernetes/pki/etcd
store() { # store ARGUMENTS...: etcdctl in the pod, with the certificate of kubeadm's health checks
  on 1 kubectl exec --namespace kube-system etcd-node-1 -- etcdctl --endpoints https://127.0.0.1:2379 \
    --cacert "$pki/ca.crt" --cert "$pki/healthcheck-client.crt" --key "$pki/healthcheck-client.key" "$@"
}
are_equal() { # are_equal MEMBERS: whether all have the same hash at one revision
  local revision
  revision=$(store get / --write-out fields | sed -n 's/^"Revision" : //p')
  [[ $(store endpoint hashkv --cluster --rev "$revision" | cut -d, -f2 | sort | uniq -c) =~ ^\ *$1\ [^$'\n']*$ ]]
}

join 2
join 3
wait_for 300 all_ready 3
wait_for 60 are_equal 3
say "3 nodes are Ready, and their stores are equal"

served_is_new() { # whether the server uses the certificate in the file
  on 1 bash -c "diff <(openssl x509 -in $pki/server.crt) <(openssl s_client -connect 127.0.0.1:2379 \
    -cert $pki/healthcheck-client.crt -key $pki/healthcheck-client.key </dev/null 2>/dev/null | openssl x509)"
}
on 1 kubeadm certs renew etcd-server >/dev/null
wait_for 60 served_is_new
say "a renewed certificate is served without a restart"

# The manifest in the form of the previous kubeadm release.
manifest=/etc/kubernetes/manifests/etcd.yaml
on 1 bash -c "sed 's|$etcd|$old_etcd|; s/--feature-gates=InitialCorruptCheck/--experimental-initial-corrupt-check/
  s/--watch-progress/--experimental-watch-progress/' $manifest >/tmp/etcd.yaml && cp /tmp/etcd.yaml $manifest"
# The kubelet first waits for the API server, which has no store meanwhile. That takes minutes, also with real etcd.
wait_for 300 on 1 pgrep --full 'etcd .*--experimental-initial-corrupt-check=true'
wait_for 300 all_ready 3
say "a member runs with the flags of Kubernetes ${previous%.*}"
on 1 kubeadm upgrade apply "$version" --yes "$ignored" >"$work/upgrade.log" 2>&1
on 1 grep -q -- --feature-gates "$manifest"
wait_for 300 all_ready 3
wait_for 60 are_equal 3
say "kubeadm upgrade has replaced these flags"

on 3 kubeadm reset --force >"$work/reset.log" 2>&1
[[ $(store member list | wc -l) == 2 ]]
wait_for 60 are_equal 2
on 1 kubectl create configmap last >/dev/null
say "kubeadm reset has removed member 3, and Kubernetes writes"
