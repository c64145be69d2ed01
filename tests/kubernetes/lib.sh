# Shared by the lab's scripts: its options, its machines, and how to run something on one of them.
LAB=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
BASE=${K8S_BASE:-${LAB%/tests/*}/target/kubernetes}      # what fetch.sh gets
RUN=$BASE/run                                            # everything that a lab writes; removed by down.sh
BIN=$BASE/conda/bin
if [ -e "$RUN/options" ]; then . "$RUN/options"; fi      # as up.sh was told
NODES="n1 n2 n3"
MACHINES="rt cp $NODES"
OUTSIDE=203.0.113.1 OUTSIDE6=2001:db8::1                 # addresses of rt
declare -A LAN=([cp]=1 [n1]=1 [n2]=2 [n3]=2)
declare -A ADDR=([cp]=172.31.1.5 [n1]=172.31.1.10 [n2]=192.168.1.10 [n3]=192.168.1.11)
declare -A ADDR6=([cp]=fd00:1::5 [n1]=fd00:1::10 [n2]=fd00:2::10 [n3]=fd00:2::11)
declare -A GATEWAY=([1]=172.31.1.1 [2]=192.168.1.1)

join_cgroups() { local c; while read -r c; do echo $BASHPID > "$c/cgroup.procs"; done < "$RUN/$1/cgroups"; }
# init_of MACHINE: the id of its first process, if it runs.
init_of() {
  local pid
  [ -s "$RUN/$1/init.pid" ] && pid=$(< "$RUN/$1/init.pid") && [ "/proc/$pid/ns/net" -ef "/run/netns/ovk-$1" ] && echo "$pid"
}
# on MACHINE COMMAND...: as a shell on that machine would run it.
on() {
  local m=$1 pid; shift
  pid=$(init_of "$m") || { echo "$m is off" >&2; return 1; }
  ( join_cgroups "$m"
    exec nsenter -t "$pid" -m -u -i -n -p -C -- env -i HOME=/root PATH="/usr/local/bin:/usr/sbin:/usr/bin:$BIN" "$@" )
}
# daemon MACHINE NAME COMMAND...: in the background, with a log in $RUN/MACHINE/NAME.log. Then: stop and start MACHINE NAME.
daemon() {
  local m=$1 name=$2; shift 2
  echo "echo \$\$ > /run/$name.pid; exec ${*@Q}" > "$RUN/$m/$name.sh"
  start "$m" "$name"
}
start() { on "$1" setsid -f bash "$RUN/$1/$2.sh" >> "$RUN/$1/$2.log" 2>&1 < /dev/null; }
stop() { on "$1" sh -c "pid=\$(cat /run/$2.pid) && rm /run/$2.pid && kill -9 \$pid && timeout 20 tail -s 0.1 --pid \$pid -f /dev/null"; }
# power_off MACHINE: its processes, namespaces and kernel state are gone; its disk stays.
power_off() {
  local pid c
  if pid=$(init_of "$1"); then kill -9 "$pid"; wait_for 60 test ! -e "/proc/$pid"; fi
  ip -n "ovk-$1" link del eth0 2> /dev/null || true
  ip netns del "ovk-$1" 2> /dev/null || true
  [ -e "$RUN/$1/cgroups" ] || return 0
  while read -r c; do [ ! -d "$c" ] || wait_for 10 find "$c" -depth -type d -delete; done < "$RUN/$1/cgroups"
}
power_on() { "$LAB/machine.sh" "$1" && "$LAB/node.sh" "$1"; }
kc() { nsenter --net=/run/netns/ovk-cp -- env -i HOME="$RUN" "$BIN/kubectl" --kubeconfig "$RUN/admin.conf" "$@"; }
# odp NODE ARGUMENT...: overlay-dp's command there.
odp() { on "$1" /opt/cni/bin/overlay-dp "${@:2}"; }
wait_for() {  # SECONDS COMMAND...
  local end=$((SECONDS + $1)); shift
  until "$@" > /dev/null 2>&1; do ((SECONDS < end)) || { echo "gave up: $*" >&2; return 1; }; sleep 0.5; done
}
