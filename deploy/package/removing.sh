#!/bin/sh
# dpkg and rpm run this before they remove or replace the files. Data, settings and the user always stay.
set -e

# For a removal, dpkg passes `remove`, and rpm the number of versions that remain.
case $1 in
  remove | 0)
    # A unit in /etc is not that of the package.
    for unit in decklog-backup.service decklog.service; do
      if [ -d /run/systemd/system ] && [ ! -e "/etc/systemd/system/$unit" ]; then
        systemctl disable --now "$unit" || true
      fi
    done
    ;;
esac
