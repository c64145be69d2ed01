#!/bin/bash
# The whole lab, with overlay-dp installed as kubernetes.md says. 'cargo xtask kubernetes' sets the variables:
# AGENT is the binary, and PREVIOUS that of the commit RELEASE, if the cluster should start with that.
set -eu
. "$(dirname "$0")/lib.sh"
[ ! -e "$RUN" ] || { echo "there is a lab in $RUN: run down.sh" >&2; exit 1; }
[ -d /sys/fs/cgroup/memory ] || { echo "the lab needs cgroup v1" >&2; exit 1; }
: "${AGENT:?}" "${PROXY:=iptables}" "${DUAL=}"
: "${CLUSTER_CIDR=10.244.0.0/16${DUAL:+,fd00:10:244::/56}}"
DIST=overlay-dp/dist/kubernetes
# As an operator does, give the manifest the cluster's ranges. A network's IPv6 subnet is a /64 at most.
first=${CLUSTER_CIDR%%,*} second=${CLUSTER_CIDR#*,}; : "${SUBNET:=${first:-10.244.0.0/16}}"
more=${DUAL:+ \"ipv6\": true,}; [[ -z $DUAL || $second != *:* ]] || more+=" \"subnet6\": \"${second%/*}/64\","
"$LAB/fetch.sh"
mkdir -p "$RUN"
declare -p PROXY DUAL CLUSTER_CIDR > "$RUN/options"
grep -qE '"subnet": *"10.244.0.0/16"' "$DIST/overlay-dp.yaml" || { echo "the manifest has no subnet to replace" >&2; exit 1; }
sed -E "s|\"subnet\": *\"10.244.0.0/16\"|$more \"subnet\": \"$SUBNET\"|" "$DIST/overlay-dp.yaml" > "$RUN/overlay-dp.yaml"
cp "$DIST/remove.yaml" "$RUN/"
manifest=$RUN/overlay-dp.yaml
if [ "${PREVIOUS:-}" ]; then
  manifest=$RUN/previous.yaml
  git show "$RELEASE:$DIST/overlay-dp.yaml" | sed 's/overlay-dp:latest/overlay-dp:previous/' > "$manifest"
fi
"$LAB/images.sh"
for m in $MACHINES; do "$LAB/machine.sh" "$m"; done
printf '. {\n log\n hosts {\n  %s outside.example\n }\n}\n' "$OUTSIDE" > "$RUN/rt/Corefile"
daemon rt dns coredns -conf "$RUN/rt/Corefile"
daemon rt probe probe serve
"$LAB/control-plane.sh"
for n in $NODES; do "$LAB/node.sh" "$n" & done; wait
wait_for 60 kc get node $NODES
kc apply -f "$LAB/manifests" > /dev/null           # they wait for a network, as after 'kubeadm init'

began=$SECONDS
kc apply -f "$manifest"
kc -n overlay-dp rollout status daemonset/overlay-dp --timeout=180s
kc wait --for=condition=Ready node --all --timeout=120s
kc -n kube-system rollout status deployment/coredns --timeout=120s
kc rollout status daemonset/web --timeout=120s
kc get nodes,pods -A -o wide
echo "up in $SECONDS s, $((SECONDS - began)) of them after overlay-dp.yaml was applied"
