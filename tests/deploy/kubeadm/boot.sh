#!/usr/bin/env bash
# The first process of a node. Runs containerd, and the kubelet as soon as kubeadm has configured it.
#
#   boot.sh POD-SUBNET PAUSE-IMAGE [IMAGE=NAME...]      gives further names to the images of /shared/images.tar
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
for pair in "${@:3}"; do ctr --namespace k8s.io images tag "docker.io/${pair%=*}:latest" "${pair#*=}" >/dev/null; done
touch /run/ready
while sleep 0.2; do
  [[ -f /var/lib/kubelet/config.yaml ]] || continue
  # shellcheck source=/dev/null
  . /var/lib/kubelet/kubeadm-flags.env
  kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --kubeconfig=/etc/kubernetes/kubelet.conf \
    --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS >>/var/log/kubelet.log 2>&1
done
