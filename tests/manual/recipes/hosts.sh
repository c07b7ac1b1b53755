# shellcheck shell=bash disable=SC2154
# A part of tests/manual/recipes.sh: the hosts. Each is a container of systemd-nspawn that boots the real systemd. It has an
# overlay of this machine's /usr, and a file system of its own for all else. The members share only /mnt/backup.

declare -A nspawn_ids init_ids

address_of() { echo "10.0.0.$(($(printf '%d' "'$1") - 96))"; }

# Each systemd needs a control group. They lie below that of this script, so its limits apply.
make_cgroup() {
  local mounted
  mounted=$(findmnt --types cgroup2 --options rw --first-only --noheadings --output TARGET) || true
  if [[ -n $mounted ]]; then mount --bind "$mounted" /sys/fs/cgroup; else mount -t cgroup2 cgroup2 /sys/fs/cgroup; fi
  cgroup=$(mktemp -d "/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)/recipes.XXXXXX")
}

add_host() { # add_host HOST [ADDRESS]: it stays switched off
  ip netns add "$1"
  ip link add name "to-$1" type veth peer name eth0 netns "$1"
  ip link set dev "to-$1" master hosts up
  ip -n "$1" link set lo up
  ip -n "$1" link set eth0 up
  ip -n "$1" address add "${2:-$(address_of "$1")}/24" dev eth0
  make_files "$1"
}

# Packages write to /usr. The overlay keeps that in memory, and shows systemd none of this machine's units.
make_usr() { # make_usr TOP
  local layer
  layer=$(mktemp -d /run/usr.XXXXXX)
  mkdir "$layer"/{upper,work,units}
  mount -t overlay -o "lowerdir=/usr,upperdir=$layer/upper,workdir=$layer/work" overlay "$1/usr"
  mount --bind "$layer/units" "$1/usr/lib/systemd/system"
  rm -f "$1"/usr/sbin/policy-rc.d "$1"/usr/bin/{decklog,etcd,etcdctl,etcdutl}
}

record_package() { # record_package HOST NAME VERSION: dpkg takes it for installed, without any files
  printf '%s\n' "Package: $2" "Version: $3" 'Status: install ok installed' "Architecture: $(dpkg --print-architecture)" \
    'Maintainer: none' 'Description: none' '' >>"$hosts_folder/$1/var/lib/dpkg/status"
  touch "$hosts_folder/$1/var/lib/dpkg/info/$2.list"
}

# apt knows only what the tested packages depend on, and answers its own questions.
make_apt() { # make_apt HOST
  local top=$hosts_folder/$1 name version
  mkdir -p "$top"/etc/apt/{apt.conf,preferences,sources.list}.d "$top"/var/{lib/apt/lists,cache/apt/archives}/partial \
    "$top"/var/{lib/dpkg/{info,updates},log/apt}
  printf '%s;\n' 'APT::Get::Assume-Yes true' 'APT::Get::allow-downgrades true' 'APT::Sandbox::User root' \
    'Dpkg::Use-Pty false' 'Dpkg::Options:: --force-unsafe-io' >"$top/etc/apt/apt.conf"
  while read -r name version; do record_package "$1" "$name" "$version"; done <"$work/base-packages"
}

make_files() { # make_files HOST
  local top=$hosts_folder/$1 link target
  local units=$top/etc/systemd/system
  mkdir -p "$top"/{usr,root/deploy,root/docs,var/lib,var/log,var/tmp,mnt/backup,local/bin} "$units"
  for link in bin sbin lib lib64; do ln -s "usr/$link" "$top/$link"; done
  make_usr "$top"
  make_apt "$1"
  touch "$top/etc/fstab"
  cp -a /etc/{alternatives,ld.so.cache,login.defs,pam.d,security} "$top/etc/"
  cp --parents /etc/ssl/openssl.cnf "$top"
  cp /etc/os-release "$top/etc/"
  # Without this id, systemd would see a first boot, and enable all units by itself.
  systemd-id128 new >"$top/etc/machine-id"
  printf '%s\n' root:x:0:0::/root:/bin/bash nobody:x:65534:65534::/:/usr/sbin/nologin >"$top/etc/passwd"
  printf '%s\n' root:x:0: nogroup:x:65534: >"$top/etc/group"
  printf '%s: files systemd\n' passwd group >"$top/etc/nsswitch.conf"
  echo '127.0.0.1 localhost' >"$top/etc/hosts"
  ln "$work"/bin/* "$top/local/bin/"
  # The members have only the packages and the unpacked archive, which the manual installs.
  if [[ $1 == admin ]]; then ln -s decklog "$top/local/bin/etcdctl"; else mv "$top/local/bin/decklog" "$top/root/"; fi
  cp "$root/deploy/decklog.service" "$top/root/deploy"
  cp "$root/docs/production.md" "$top/root/docs"
  ln "$work"/old/*.deb "$top/root/"
  # systemd sees only these units, so none of this machine's services starts.
  for target in sysinit basic shutdown network-online; do printf '[Unit]\nDefaultDependencies=no\n' >"$units/$target.target"; done
  printf '[Unit]\nWants=systemd-journald.service\nAfter=systemd-journald.service\n' >"$units/multi-user.target"
  ln -s multi-user.target "$units/default.target"
  cp /usr/lib/systemd/system/systemd-journald.{service,socket} "$units/"
}

boot() { # boot HOST
  local top=$hosts_folder/$1 share=()
  [[ $1 == admin ]] && share=(--bind "$hosts_folder:/mnt/hosts") || share=(--bind "$hosts_folder/share:/mnt/backup")
  mkdir "$cgroup/$1.$BASHPID"
  echo "$BASHPID" >"$cgroup/$1.$BASHPID/cgroup.procs"
  # Without --rlimit, systemd-nspawn raises limits, which a sandbox may forbid.
  SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn --quiet --directory "$top" --machine "$1" --register no --keep-unit \
    --settings no --console pipe --link-journal no --resolv-conf off --timezone off \
    --network-namespace-path "/run/netns/$1" --bind "$top/local:/usr/local" "${share[@]}" \
    --setenv SYSTEMD_UNIT_PATH=/etc/systemd/system:/usr/lib/systemd/system \
    --setenv SYSTEMD_GENERATOR_PATH=/etc/systemd/system-generators \
    /usr/lib/systemd/systemd --log-target=console
}

start_hosts() {
  local host
  mount -t tmpfs tmpfs /run
  make_cgroup
  ip link add hosts type bridge
  ip link set hosts up
  mkdir -p "$hosts_folder/share"
  add_host admin 10.0.0.254
  for host in a b c d; do add_host "$host"; done
  # Few scenarios need the spare host d, so these switch it on themselves.
  switch_on admin a b c
}

switch_on() { # switch_on HOST...: waits until they have finished their boot
  local host deadline=$((SECONDS + limit))
  for host; do
    boot "$host" </dev/null >"$hosts_folder/$host.log" 2>&1 &
    nspawn_ids[$host]=$!
  done
  for host; do
    until init_ids[$host]=$(pgrep --parent "${nspawn_ids[$host]}" --exact systemd) &&
      [[ $(on "$host" 'systemctl is-active default.target') == active ]]; do
      kill -0 "${nspawn_ids[$host]}" && ((SECONDS < deadline)) || die "$host does not finish its boot: $(<"$hosts_folder/$host.log")"
      sleep 0.3
    done
  done
}

# The end of a host's first process ends all its others.
switch_off() { # switch_off HOST...
  local host
  for host; do
    kill -KILL "${init_ids[$host]}"
    wait "${nspawn_ids[$host]}" || true
    unset "nspawn_ids[$host]"
  done
}

replace_host() { # replace_host HOST: a new machine takes its name and address
  switch_off "$1"
  umount --recursive "$hosts_folder/$1/usr"
  rm -r "${hosts_folder:?}/$1"
  make_files "$1"
  switch_on "$1"
}

stop_hosts() {
  local id
  for id in "${nspawn_ids[@]}"; do kill -KILL "$(pgrep --parent "$id" --newest || echo "$id")" 2>/dev/null || true; done
  [[ -z ${cgroup:-} ]] || { wait; find "$cgroup" -depth -type d -delete; }
}

# on HOST COMMAND: runs it as root. Of earlier commands, it gets only the variables that they exported on this host.
on() {
  timeout "$limit" nsenter --target "${init_ids[$1]}" --mount --uts --ipc --net --pid --root \
    env --ignore-environment HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -c '
      cd && : >>.variables && . ./.variables
      trap "export -p >~/.variables" EXIT
      eval "$0"' "$2" </dev/null 2>&1
}

open_fresh_shells() { rm -f "$hosts_folder"/*/root/.variables; }
