#!/bin/busybox sh
# The first process of the ARM guest: c1 ─ h1 10.9.0.1 ── 10.9.0.2 h2 ─ c2
/bin/busybox mkdir -p /proc /sys /dev /run /tmp /var/lib /busybox
/bin/busybox --install -s /busybox
export PATH=/usr/bin:/bin:/sbin:/busybox
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t bpf bpf /sys/fs/bpf
ln -sfn /run /var/run
echo 'nameserver 10.9.0.9' > /etc/resolv.conf
trap 'tail -n 20 /tmp/*.log; poweroff -f' EXIT
set -e

on() { host=$1; shift; nsenter -n/run/netns/$host overlay-dp --instance $host "$@"; }
soon() { for _ in $(seq 120); do "$@" > /dev/null 2>&1 && return; sleep 1; done; "$@"; }
attach() { on "$@" --iface eth0 --small-maps --host-name $1 > /tmp/$1.log 2>&1 & soon on $1 status; }

uname -mr
for ns in h1 h2 plain1 plain2 secret1 secret2; do /bin/ip netns add $ns; done
/bin/ip link add eth0 netns h1 type veth peer name eth0 netns h2
for n in 1 2; do
    nsenter -n/run/netns/h$n /bin/ip address add 10.9.0.$n/24 dev eth0
    nsenter -n/run/netns/h$n /bin/ip link set eth0 up
    nsenter -n/run/netns/h$n /bin/ip link set lo up
done
on h1 doctor --iface eth0
attach h1 attach
attach h2 attach --join 10.9.0.1 --token "$(on h1 token show | head -n 1)"
on h1 network create plain --subnet 10.0.1.0/24
on h1 network create secret --subnet 10.0.2.0/24 --encrypted
for network in plain:1 secret:2; do
    name=${network%:*} prefix=10.0.${network#*:}
    for n in 1 2; do on h$n container add $name$n --network $name --netns $name$n --ip $prefix.10$n; done
    soon nsenter -n/run/netns/${name}1 ping -c 1 -W 1 $prefix.102
    nsenter -n/run/netns/${name}1 ping -c 3 -s 1300 $prefix.102
done
on h1 key ls
soon on h1 verify
soon on h2 verify
trap 'poweroff -f' EXIT
echo 'arm64: passed'
