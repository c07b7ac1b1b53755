#!/usr/bin/env bash
# Runs `kubeadm init` in a container, with Decklog in the etcd pod of kubeadm. It has TLS, client certificates, and the
# image name registry.k8s.io/etcd.
#
#   tests/kubeadm.sh BINARY              one node: the store is killed and restarts, pods run, everything is ready
#   tests/kubeadm.sh BINARY members      then two nodes join, one member is upgraded, and one node leaves
#
# Needs root and a Docker engine with containerd, ctr, runc and iptables. All images are built here, so
# nothing is pulled. tests/kubernetes.sh fetches Kubernetes into $DECKLOG_PEERS or target/peers, if it is missing.
#
# The containers share a network without access to others. Everything that the script creates has its process id in the
# name, and is removed at the end.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
binary=$(realpath "${1:?usage: tests/kubeadm.sh BINARY [members]}")
peers=${DECKLOG_PEERS:-$root/target/peers}

skip() { echo "SKIPPED kubeadm: $*"; exit 0; }
[[ $(id -u) == 0 ]] || skip "root is required"
docker version >/dev/null 2>&1 || skip "the Docker engine does not answer"
for program in containerd ctr runc iptables; do command -v "$program" >/dev/null || skip "$program is missing"; done
if ! found=$("$root/tests/kubernetes.sh" "$peers" 2>&1); then
  command -v micromamba >/dev/null || skip "micromamba is missing"
  echo "$found" >&2
  exit 1
fi
kube=$(cd "$peers/bin" && pwd)

name=decklog-kubeadm-$$
work=$(mktemp -d)
on() { docker exec --env KUBECONFIG=/etc/kubernetes/admin.conf "$name-$1" "${@:2}"; } # on NODE COMMAND...
clean() {
  local status=$?
  trap - EXIT
  if ((status != 0)); then
    tail -n 15 "$work"/*.log
    on 1 kubectl get pods --all-namespaces --output wide
    on 1 kubectl get events --all-namespaces --field-selector type=Warning
    on 1 tail -n 5 /var/log/kubelet.log
  fi >&2 || true
  docker ps --all --quiet --filter "name=^/$name-" | xargs --no-run-if-empty docker rm --force --volumes >/dev/null || true
  docker network rm "$name" >/dev/null 2>&1 || true
  docker image rm "$name/etcd" "$name/kubernetes" "$name/node" >/dev/null 2>&1 || true
  rm -rf "$work"
  exit "$status"
}
trap clean EXIT
trap 'exit 1' INT TERM
say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
wait_for() { # wait_for SECONDS COMMAND...
  local deadline=$((SECONDS + $1))
  until "${@:2}" >/dev/null 2>&1; do
    if ((SECONDS > deadline)); then
      echo "kubeadm: no success within $1 s: ${*:2}" >&2
      exit 1
    fi
    sleep 0.2
  done
}

# --- images ---------------------------------------------------------------------------------------------------------
version=$("$kube/kubeadm" version --output short)
previous=v1.$(($(cut -d. -f2 <<<"$version") - 1)).0
mapfile -t images < <("$kube/kubeadm" config images list --kubernetes-version "$version" | grep -v /coredns)
old_etcd=$("$kube/kubeadm" config images list --kubernetes-version "$previous" | grep /etcd:)
for image in "${images[@]}"; do case $image in */etcd:*) etcd=$image ;; */pause:*) pause=$image ;; esac; done

# One image has the names of all parts of Kubernetes. Its programs are too large to copy, so each container mounts
# /kube. Its default command serves as the pause container. It waits, but ends at once with `-v`.
programs=(/usr/sbin/xtables-nft-multi /usr/bin/tail)
folder=$work/image
mkdir -p "$folder"/{etc,run,tmp,usr/local/bin,usr/lib,usr/lib64}
ln -s usr/lib usr/lib64 "$folder"
cp "${programs[@]}" "$folder/usr/local/bin"
for link in ip{,6}tables{,-save,-restore}; do ln -s xtables-nft-multi "$folder/usr/local/bin/$link"; done
ln -s /kube/kube-{apiserver,controller-manager,scheduler,proxy} "$folder/usr/local/bin"
extensions=$(dirname "$(find /usr/lib -name libxt_comment.so)")
cp --parents -r "$extensions" "$folder"
for library in $(ldd "${programs[@]}" "$extensions"/*.so | grep -o '/[^ :]*\.so[^ :]*' | sort -u); do
  [[ $library == "$extensions"/* ]] || install -D "$(readlink -f "$library")" "$folder$library"
done
tar -C "$folder" -c . | docker import --change 'ENV PATH=/usr/local/bin' --change 'ENTRYPOINT ["tail"]' \
  --change 'CMD ["-f", "/dev/null"]' - "$name/kubernetes" >/dev/null
"$root/deploy/image.sh" "$binary" "$name/etcd" >/dev/null
mkdir "$work/shared"
docker save --output "$work/shared/images.tar" "$name/kubernetes" "$name/etcd"

# A node is a container with the /usr of this machine, read-only.
folder=$work/node
mkdir -p "$folder"/{etc,usr,lib/modules,run,tmp,proc,sys,dev,var/lib,var/log,root,opt,kube,shared}
ln -s ../run "$folder/var/run"
for link in bin sbin lib64; do ln -s "usr/$link" "$folder/$link"; done
for link in /usr/lib/*; do [[ $link == */modules ]] || ln -s "$link" "$folder/lib/"; done
cp -r /etc/{alternatives,ssl,ld.so.cache,nsswitch.conf,protocols,services} "$folder/etc/"
echo 'root:x:0:0:root:/root:/bin/bash' >"$folder/etc/passwd"
echo 'root:x:0:' >"$folder/etc/group"
echo 'PRETTY_NAME="a node"' >"$folder/etc/os-release"
tar -C "$folder" -c . | docker import - "$name/node" >/dev/null
say "the images are built"

# --- nodes ----------------------------------------------------------------------------------------------------------
cat >"$work/shared/start" <<'START'
#!/usr/bin/env bash
# start POD-SUBNET PAUSE-IMAGE IMAGE...: runs containerd with the images, and the kubelet after its configuration.
mount --make-rshared /
# Makes the container's own control groups writable.
if [[ -f /sys/fs/cgroup/cgroup.controllers ]]; then
  mount -o remount,rw,bind /sys/fs/cgroup
  # In cgroup v2, only a group without processes can pass its controllers on. `docker exec` may add one meanwhile.
  mkdir /sys/fs/cgroup/node
  until sed 's/[^ ][^ ]*/+&/g' /sys/fs/cgroup/cgroup.controllers 2>/dev/null >/sys/fs/cgroup/cgroup.subtree_control; do
    for process in $(</sys/fs/cgroup/cgroup.procs); do echo "$process" 2>/dev/null >/sys/fs/cgroup/node/cgroup.procs; done
    sleep 0.1
  done
else
  for group in /sys/fs/cgroup/*/; do mount -o remount,rw,bind "$group"; done
fi
# The kubelet writes settings of the whole machine, so it gets copies.
for file in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops} kernel/keys/root_max{keys,bytes}; do
  copy=/run/${file//\//-}
  cat "/proc/sys/$file" >"$copy"
  mount --bind "$copy" "/proc/sys/$file"
done
mkdir -p /etc/containerd /etc/cni/net.d
cat >/etc/containerd/config.toml <<TOML
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  restrict_oom_score_adj = true
  sandbox_image = "$2"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/kube"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    base_runtime_spec = "/etc/containerd/base.json"
TOML
programs='{"destination": "/kube", "type": "bind", "source": "/kube", "options": ["rbind", "ro"]}'
ctr oci spec | sed "s|\"mounts\": \[|&$programs,|" >/etc/containerd/base.json
cat >/etc/cni/net.d/pods.conflist <<JSON
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isGateway": true,
  "ipam": {"type": "host-local", "ranges": [[{"subnet": "$1"}]], "routes": [{"dst": "0.0.0.0/0"}]}}]}
JSON
containerd >/var/log/containerd.log 2>&1 &
until ctr version >/dev/null 2>&1; do sleep 0.1; done
ctr --namespace k8s.io images import /shared/images.tar >/dev/null
for image in "${@:3}"; do
  case $image in */etcd:*) source=etcd ;; *) source=kubernetes ;; esac
  ctr --namespace k8s.io images tag "docker.io/$NAME/$source:latest" "$image" >/dev/null
done
touch /run/ready
while sleep 0.2; do
  [[ -f /var/lib/kubelet/config.yaml ]] || continue
  . /var/lib/kubelet/kubeadm-flags.env
  kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --kubeconfig=/etc/kubernetes/kubelet.conf \
    --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS >>/var/log/kubelet.log 2>&1
done
START
chmod +x "$work/shared/start"

start_node() { # start_node NUMBER
  # A sandbox cannot grant --privileged, so only the required rights are set.
  local right rights=(--security-opt seccomp=unconfined --security-opt systempaths=unconfined --cgroupns private
    --device /dev/kmsg --device-cgroup-rule 'a *:* rwm')
  for right in AUDIT_CONTROL AUDIT_READ DAC_READ_SEARCH IPC_LOCK IPC_OWNER LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE \
    NET_ADMIN NET_BROADCAST SYS_ADMIN SYS_NICE SYS_PTRACE SYSLOG; do rights+=(--cap-add "$right"); done
  docker run --detach --name "$name-$1" --hostname "node-$1" --network "$name" "${rights[@]}" \
    --env "NAME=$name" --env PATH=/kube:/usr/sbin:/usr/bin --env HOME=/root \
    --tmpfs /run:exec --tmpfs /tmp:exec --tmpfs /var/lib/containerd:exec --volume /var/lib/kubelet \
    --volume /usr:/usr:ro --volume "$kube:/kube:ro" --volume "$work/shared:/shared:ro" \
    "$name/node" /shared/start "10.244.$1.0/24" "$pause" "${images[@]}" "$old_etcd" >/dev/null
  wait_for 60 on "$1" test -e /run/ready
}
address() { docker inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$name-$1"; }
registration() {
  echo "{name: node-$1, criSocket: 'unix:///run/containerd/containerd.sock', kubeletExtraArgs: [{name: node-ip, value: $(address "$1")}]}"
}
all_ready() { # all_ready NODES
  [[ $(on 1 kubectl get nodes --no-headers | grep -c ' Ready ') == "$1" ]] &&
    on 1 kubectl wait --namespace kube-system --for=condition=Ready pod --all --timeout=10s
}

# --- one node -------------------------------------------------------------------------------------------------------
docker network create --internal "$name" >/dev/null
start_node 1
say "a node runs"

token=abcdef.0123456789abcdef
key=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')
cat >"$work/shared/init.yaml" <<YAML
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $(address 1)}
nodeRegistration: $(registration 1)
bootstrapTokens: [{token: $token}]
certificateKey: $key
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $version
controlPlaneEndpoint: $(address 1):6443
networking: {podSubnet: 10.244.0.0/16}
dns: {disabled: true}
controllerManager: {extraArgs: [{name: flex-volume-plugin-dir, value: /opt/volume-plugins}]}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
volumePluginDir: /opt/volume-plugins
featureGates: {KubeletInUserNamespace: true}
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%"}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
YAML
# A container cannot read the kernel's configuration. kube-proxy needs no conntrack program here. CoreDNS is disabled.
ignored=--ignore-preflight-errors=SystemVerification,FileExisting-conntrack,CoreDNSUnsupportedPlugins,CoreDNSMigration
on 1 kubeadm init --config /shared/init.yaml --upload-certs "$ignored" >"$work/init.log" 2>&1
say "kubeadm init has succeeded"

on 1 kubectl taint nodes --all node-role.kubernetes.io/control-plane- >/dev/null
on 1 kubectl create deployment waiting --image="$pause" --replicas=5 >/dev/null
on 1 bash -c 'kill -KILL "$(pidof etcd)"'
wait_for 120 on 1 kubectl create configmap after
say "the store was killed, and Kubernetes writes again"

wait_for 120 on 1 kubectl rollout status deployment/waiting --timeout=10s
say "5 pods run"
wait_for 180 all_ready 1
restarts=$(on 1 kubectl get pod etcd-node-1 --namespace kube-system \
  --output 'jsonpath={.status.containerStatuses[0].restartCount}')
[[ $restarts == 1 ]] || { echo "kubeadm: the store has restarted $restarts times instead of once" >&2; exit 1; }
say "the node is Ready, and so are all parts of Kubernetes"
[[ ${2:-} == members ]] || exit 0

# --- more members ---------------------------------------------------------------------------------------------------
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
for node in 2 3; do
  start_node "$node"
  cat >"$work/shared/join-$node.yaml" <<YAML
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery: {bootstrapToken: {token: $token, apiServerEndpoint: "$(address 1):6443", unsafeSkipCAVerification: true}}
controlPlane: {localAPIEndpoint: {advertiseAddress: $(address "$node")}, certificateKey: $key}
nodeRegistration: $(registration "$node")
YAML
  on "$node" kubeadm join --config "/shared/join-$node.yaml" "$ignored" >"$work/join-$node.log" 2>&1
  say "kubeadm join has added member $node"
done
wait_for 180 all_ready 3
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
wait_for 120 on 1 pgrep --full 'etcd .*--experimental-initial-corrupt-check=true'
wait_for 180 all_ready 3
say "a member runs with the flags of Kubernetes ${previous%.*}"
on 1 kubeadm upgrade apply "$version" --yes "$ignored" >"$work/upgrade.log" 2>&1
on 1 grep -q -- --feature-gates "$manifest"
wait_for 180 all_ready 3
wait_for 60 are_equal 3
say "kubeadm upgrade has replaced these flags"

on 3 kubeadm reset --force >"$work/reset.log" 2>&1
[[ $(store member list | wc -l) == 2 ]]
wait_for 60 are_equal 2
on 1 kubectl create configmap last >/dev/null
say "kubeadm reset has removed member 3, and Kubernetes writes"
