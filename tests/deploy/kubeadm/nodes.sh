# shellcheck shell=bash disable=SC2034,SC2154
# A part of tests/deploy/kubeadm.sh: the images, the nodes, and kubeadm's `init` and `join`. Nodes have the numbers from 1.

version=$("$kube/kubeadm" version --output short)
mapfile -t images < <("$kube/kubeadm" config images list --kubernetes-version "$version" | grep -v /coredns)
# The names of images on each node, in the form of boot.sh. A story adds those of its store.
tags=()
for image in "${images[@]}"; do
  case $image in */etcd:*) etcd=$image ;; */pause:*) pause=$image ;; esac
  [[ $image == */etcd:* ]] || tags+=("$name/kubernetes=$image")
done
# A story may add arguments for each node's `docker run`.
node_options=()
token=abcdef.0123456789abcdef
key=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')
# A container cannot read the kernel's configuration. kube-proxy needs no conntrack program here. CoreDNS is no pod.
ignored=--ignore-preflight-errors=SystemVerification,FileExisting-conntrack,CoreDNSUnsupportedPlugins,CoreDNSMigration

# One image has the names of all parts of Kubernetes, and real etcd. Its programs are too large to copy, so each container
# mounts /kube. Its default command serves as the pause container. It waits, but ends at once with `-v`.
build_kubernetes_image() {
  local programs folder link extensions library
  programs=(/usr/sbin/xtables-nft-multi /usr/bin/tail)
  folder=$work/image
  mkdir -p "$folder"/{etc,run,tmp,usr/local/bin,usr/lib,usr/lib64}
  ln -s usr/lib usr/lib64 "$folder"
  cp "${programs[@]}" "$folder/usr/local/bin"
  for link in ip{,6}tables{,-save,-restore}; do ln -s xtables-nft-multi "$folder/usr/local/bin/$link"; done
  ln -s /kube/kube-{apiserver,controller-manager,scheduler,proxy} /kube/etcd "$folder/usr/local/bin"
  extensions=$(dirname "$(find /usr/lib -name libxt_comment.so)")
  cp --parents -r "$extensions" "$folder"
  for library in $(ldd "${programs[@]}" "$extensions"/*.so | grep -o '/[^ :]*\.so[^ :]*' | sort -u); do
    [[ $library == "$extensions"/* ]] || install -D "$(readlink -f "$library")" "$folder$library"
  done
  tar -C "$folder" -c . | docker import --change 'ENV PATH=/usr/local/bin' --change 'ENTRYPOINT ["tail"]' \
    --change 'CMD ["-f", "/dev/null"]' - "$name/kubernetes" >/dev/null
}

use_real_etcd() {
  etcd_version=$("$kube/etcd" --version | sed -n 's/^etcd Version: //p')
  etcd=${etcd%:*}:$etcd_version-0
  tags+=("$name/kubernetes=$etcd")
}

# A node is a container with the /usr of this machine, read-only.
build_node_image() {
  local folder link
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
}

prepare() { # prepare IMAGE...: builds what nodes need. They get these images, too.
  build_kubernetes_image
  build_node_image
  docker save --output "$work/shared/images.tar" "$name/kubernetes" "$@"
  cp "$root/tests/deploy/kubeadm/boot.sh" "$work/shared"
  docker network create --internal "$name" >/dev/null
  say "the images are built"
}

start_node() { # start_node NUMBER
  # A sandbox cannot grant --privileged, so only the required rights are set.
  local right rights=(--security-opt seccomp=unconfined --security-opt systempaths=unconfined --cgroupns private
    --device /dev/kmsg --device-cgroup-rule 'a *:* rwm')
  for right in AUDIT_CONTROL AUDIT_READ DAC_READ_SEARCH IPC_LOCK IPC_OWNER LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE \
    NET_ADMIN NET_BROADCAST SYS_ADMIN SYS_NICE SYS_PTRACE SYSLOG; do rights+=(--cap-add "$right"); done
  docker run --detach --name "$name-$1" --hostname "node-$1" --network "$name" "${rights[@]}" "${node_options[@]}" \
    --env PATH=/kube:/shared:/usr/sbin:/usr/bin --env HOME=/root \
    --tmpfs /run:exec --tmpfs /tmp:exec --tmpfs /var/lib/containerd:exec --volume /var/lib/kubelet --volume /volumes \
    --volume /usr:/usr:ro --volume "$kube:/kube:ro" --volume "$work/shared:/shared:ro" \
    "$name/node" /shared/boot.sh "10.244.$1.0/24" "$pause" "${tags[@]}" >/dev/null
  wait_for 60 on "$1" test -e /run/ready
}
address() { docker inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$name-$1"; }
registration() {
  echo "{name: node-$1, criSocket: 'unix:///run/containerd/containerd.sock', taints: [],"
  echo "  kubeletExtraArgs: [{name: node-ip, value: $(address "$1")}]}"
}
all_ready() { # all_ready NODES
  [[ $(on 1 kubectl get nodes --no-headers | grep -c ' Ready ') == "$1" ]] &&
    on 1 kubectl wait --namespace kube-system --for=condition=Ready pod --all --timeout=10s
}

init() { # init STORE-IMAGE: creates the cluster on node 1
  # The chart has one node. On a busy machine, its controllers would lose their elections, and stop for minutes.
  local election='{name: leader-elect, value: "true"}'
  [[ ${stories[*]} != *chart* ]] || election=${election/true/false}
  start_node 1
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
etcd: {local: {imageTag: ${1##*:}}}
dns: {disabled: true}
controllerManager: {extraArgs: [{name: flex-volume-plugin-dir, value: /opt/volume-plugins}, $election]}
scheduler: {extraArgs: [$election]}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
clusterDNS: [$(address 1)]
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
  on 1 kubeadm init --config /shared/init.yaml --upload-certs "$ignored" >"$work/init.log" 2>&1
  say "kubeadm init has succeeded"
}

join() { # join NUMBER: adds a control-plane node
  start_node "$1"
  cat >"$work/shared/join-$1.yaml" <<YAML
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery: {bootstrapToken: {token: $token, apiServerEndpoint: "$(address 1):6443", unsafeSkipCAVerification: true}}
controlPlane: {localAPIEndpoint: {advertiseAddress: $(address "$1")}, certificateKey: $key}
nodeRegistration: $(registration "$1")
YAML
  on "$1" kubeadm join --config "/shared/join-$1.yaml" "$ignored" >"$work/join-$1.log" 2>&1
  say "kubeadm join has added member $1"
}
