#!/bin/sh
# Stands in for one of Debian's service helpers, from the first directory of the PATH. A new service is
# recorded as disabled, so that upgrades don't enable it either. An existing service keeps its state.
helper=${0##*/}
PATH=${PATH#*:}
case $helper in deb-systemd-invoke | invoke-rc.d) exit 0 ;; esac
for argument; do
    shift
    case "$helper $argument" in
        'deb-systemd-helper enable') argument=update-state ;;
        'update-rc.d defaults') argument=defaults-disabled ;;
    esac
    set -- "$@" "$argument"
done
exec "$helper" "$@"
