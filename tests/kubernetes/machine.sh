#!/bin/bash
# machine.sh NAME: a machine made of namespaces, with a root file system and cgroups of its own. The first must be rt,
# the router between the two LANs, which also plays the world outside.
set -eu
. "$(dirname "$0")/lib.sh"
m=$1 ns=ovk-$1 w=$RUN/$1
mkdir -p "$w"/{root,up/etc,work,var}
ip netns add "$ns"
net() { ip -n "$ns" "$@"; }
net link set lo up
# As Kubernetes demands of its nodes.
nsenter --net="/run/netns/$ns" sysctl -qw net.ipv4.ip_forward=1 ${DUAL:+net.ipv6.conf.all.forwarding=1}
if [ "$m" = rt ]; then
  net addr add "$OUTSIDE" dev lo; net addr add "$OUTSIDE6" dev lo
  for lan in 1 2; do
    net link add "br$lan" address "02:00:00:00:00:0$lan" up type bridge
    net addr add "${GATEWAY[$lan]}/24" dev "br$lan"; net addr add "fd00:$lan::1/64" dev "br$lan" nodad
  done
else
  lan=${LAN[$m]}
  net link add eth0 address "02:00:00:00:0$lan:${ADDR[$m]##*.}" type veth peer name "$m" netns ovk-rt
  ip -n ovk-rt link set "$m" master "br$lan" up
  net link set eth0 up
  net addr add "${ADDR[$m]}/24" dev eth0; net route add default via "${GATEWAY[$lan]}"
  if [ "$DUAL" ]; then net addr add "${ADDR6[$m]}/64" dev eth0 nodad; net route add default via "fd00:$lan::1"; fi
fi
echo "nameserver $OUTSIDE" > "$w/up/etc/resolv.conf"
echo "127.0.0.1 localhost $m" > "$w/up/etc/hosts"
md5sum <<< "$m" | cut -c1-32 > "$w/up/etc/machine-id"

# Below the caller's cgroups, whose limits hold. Kubelets would delete each other's if they saw them.
while IFS=: read -r _ controller path; do
  controller=${controller#name=}
  c=/sys/fs/cgroup/${controller:-unified}${path%/}/$ns
  mkdir -p "$c"; echo "$c"
  if [ "$controller" = cpuset ]; then
    for f in cpuset.cpus cpuset.mems; do cat "$c/../$f" > "$c/$f"; done
    echo 1 > "$c/cgroup.clone_children"
  fi
done < /proc/self/cgroup > "$w/cgroups"

( join_cgroups "$m"
  exec setsid nsenter --net="/run/netns/$ns" unshare --mount --uts --ipc --pid --cgroup --fork --propagation private \
    env -i PATH=/usr/sbin:/usr/bin K8S_BASE="$BASE" bash "$LAB/boot.sh" "$m" ) > "$w/boot.log" 2>&1 < /dev/null &
outer=$!
booted() { tr -d ' ' < "/proc/$outer/task/$outer/children" > "$w/init.pid" && grep -qx tini "/proc/$(< "$w/init.pid")/comm"; }
wait_for 20 booted || { cat "$w/boot.log"; exit 1; }
