#!/bin/sh
# dpkg and rpm run this after each installation or upgrade. It never starts a member, because one without settings would
# found a cluster of one. It never restarts one, because hosts often upgrade at the same time.
set -e

# Members that share a folder for their backup need the same user id, so the package prefers a fixed one.
if ! getent passwd decklog >/dev/null; then
  getent group decklog >/dev/null || groupadd --system decklog
  set -- --system --gid decklog --home-dir /var/lib/decklog --no-create-home --shell /usr/sbin/nologin
  if getent passwd 379 >/dev/null; then
    echo "decklog: UID 379 is taken, so the decklog user gets a different one. Members that share a backup directory need the same UID." >&2
  else
    set -- "$@" --uid 379
  fi
  useradd "$@" decklog
fi

# While the unit of the archive runs, systemd may hold the name for a dynamic user. These have a range of their own.
uid=$(id -u decklog)
if [ "$uid" -ge 61184 ] && [ "$uid" -le 65519 ]; then
  echo "decklog: cannot create the decklog user while a member runs as a dynamic user. Stop the member, then reinstall this package." >&2
elif [ ! -e /etc/decklog ]; then
  # The package does not own this folder, so a purge leaves it.
  install -d -m 0750 -g "$(id -g decklog)" /etc/decklog
  install -m 0644 /usr/share/decklog/member.env.example /etc/decklog
fi

if [ ! -s /etc/decklog/member.env ] && [ ! -s /etc/decklog/backup.env ]; then
  echo "decklog: decklog.service will not start until you create /etc/decklog/member.env. For a single member, copy /usr/share/decklog/member.env.example. For a cluster or a migration from etcd, see /usr/share/doc/decklog/docs/install.md. To back up an etcd cluster instead, see backup-etcd.md in that directory."
fi

for file in /usr/local/bin/decklog /etc/systemd/system/decklog.service /etc/systemd/system/decklog-backup.service; do
  # A masked unit is a link to /dev/null, which is no regular file.
  if [ -f "$file" ]; then
    echo "decklog: $file overrides the file installed by this package. See /usr/share/doc/decklog/docs/upgrades.md#switch-from-the-archive-to-the-package." >&2
  fi
done

if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
  case $(systemctl is-active decklog.service) in
    active | activating)
      echo "decklog: the member is still running the previous binary. Run 'systemctl restart decklog' on one host at a time."
      ;;
  esac
  if systemctl is-active --quiet decklog-backup.service; then
    echo "decklog: the backup follower is still running the previous binary. Run 'systemctl restart decklog-backup'."
  fi
fi
