# The namespaces of two_hosts.rs. Removes them, and with the argument "up" creates them again.
rm -rf /sys/fs/bpf/two-hosts
for name in host1 host2 c1 c2; do ip netns del two-hosts-$name 2> /dev/null || true; done
[ "$1" = up ] || exit 0

for name in host1 host2 c1 c2; do ip netns add two-hosts-$name; done
ip -n two-hosts-host1 link add eth0 type veth peer name eth0 netns two-hosts-host2
for n in 1 2; do
    host=two-hosts-host$n container=two-hosts-c$n
    ip -n $host link set eth0 address 02:00:c0:00:02:0$n up
    ip -n $host address add 192.0.2.$n/24 dev eth0
    ip -n $host link add port up type veth peer name eth0 netns $container
    ip -n $container link set eth0 address 02:42:0a:00:00:0$n mtu 1450 up
    ip -n $container address add 10.0.0.$n/24 dev eth0
    # XDP can only send on a veth whose other end has GRO, and it loses offloaded checksums.
    ip netns exec $host ethtool -K eth0 gro on
    ip netns exec $container ethtool -K eth0 gro on tx off > /dev/null
    ip netns exec $container sh -c 'echo 0 > /proc/sys/net/ipv4/icmp_echo_ignore_broadcasts'
done
