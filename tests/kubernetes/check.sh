#!/bin/bash
# check.sh [NAME...]: runs checks/NAME.sh, or all but 'upgrade', 'encrypted' and 'removal', and prints a line for each case. Each has a namespace of
# its name, $NS, which KEEP=1 leaves there.
. "$(dirname "$0")/lib.sh"

t() {  # CASE EXPECTED-PATTERN COMMAND...
  local name=$1 want=$2 got; shift 2
  got=$("$@" 2>&1 | tr -s '\n ' ' '); got=${got% }
  if [[ $got =~ $want ]]; then echo "ok    $name${VERBOSE:+: ${got:0:300}}"; else echo "FAIL  $name: ${got:0:500}"; failed=1; fi
}
says() { "${@:2}" 2>&1 | grep -qE -- "$1"; }                                   # PATTERN COMMAND...
soon() { wait_for "$1" says "${@:3}" 2> /dev/null; t "${@:2}"; }               # SECONDS, then as t
works() { "$@" > /dev/null && echo yes; }
k() { kc -n "$NS" "$@"; }
apply() { { echo ---; cat; } | in_its "${1:-}" apply -f - > /dev/null; }      # without the first line it passes for JSON
namespace() {  # NAME [POD-SECURITY-LEVEL]
  apply <<< "{apiVersion: v1, kind: Namespace, metadata: {name: $1,
    labels: {check: $NS, pod-security.kubernetes.io/enforce: ${2:-privileged}}}}"
  wait_for 30 kc -n "$1" get serviceaccount default
}
# Pods and services are NAME or NAMESPACE/NAME.
in_its() { local ns=$NS; [[ $1 != */* ]] || ns=${1%/*}; kc -n "$ns" "${@:2}"; }
x() { in_its "$1" exec "${1#*/}" -- "${@:2}"; }
ip_of() { in_its "$1" get pod "${1#*/}" -o jsonpath="{.status.podIPs[${family:-0}].ip}"; }
vip_of() { in_its "$1" get service "${1#*/}" -o jsonpath="{.spec.clusterIPs[${family:-0}]}"; }
addr_of() { if ((${family:-0})); then echo "${ADDR6[$1]}"; else echo "${ADDR[$1]}"; fi; }
web() { kc get pods -l app=web --field-selector "spec.nodeName=$1" -o jsonpath='default/{.items[0].metadata.name}'; }
# for_families FUNCTION: with dual stack it runs again, and the functions above give IPv6 addresses.
for_families() { family=0 v=IPv4 outside=$OUTSIDE "$1"; [ -z "$DUAL" ] || family=1 v=IPv6 outside=$OUTSIDE6 "$1"; }
# pod POD NODE: runs 'probe serve'. $meta, $spec and $container are further fields, $app is its label if not its name.
pod() {
  apply "$1" <<< "{apiVersion: v1, kind: Pod, metadata: {name: ${1#*/}, labels: {app: ${app:-${1#*/}}}, ${meta:-}},
    spec: {nodeName: $2, terminationGracePeriodSeconds: 1, containers: [{name: a, image: 'tools:1', command: [probe, serve],
      readinessProbe: {tcpSocket: {port: 9002}, periodSeconds: 2}, ${container:-}}], ${spec:-}}}"
}
# timed_pod POD NODE: a pod whose answers must be on time. Without a CPU request, it would get a hundredth of what an
# agent gets that is loading its programs, and would stall for seconds on a busy machine.
timed_pod() { container="resources: {requests: {cpu: 500m}}" pod "$@"; }
service() {  # NAME APP [FIELDS [NODE-PORT]]
  local port="port: 80, targetPort: 8080, nodePort: ${4:-0}"
  apply <<< "{apiVersion: v1, kind: Service, metadata: {name: $1}, spec: {selector: {app: $2}, ipFamilyPolicy: PreferDualStack,
    ports: [{name: tcp, $port}, {name: udp, protocol: UDP, $port}], ${3:-}}}"
}
policy() { apply <<< "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: $1}, spec: {$2}}"; sleep 2; }
# starts POD [SECONDS]: says 'yes', or why not.
starts() {
  works in_its "$1" wait --for=condition=Ready "pod/${1#*/}" --timeout="${2:-40}s" 2> /dev/null ||
    in_its "$1" get events --field-selector "type=Warning,involvedObject.name=${1#*/}" -o jsonpath='{.items[-1].message}' | tail -c 300
}
ready() { k wait --for=condition=Ready pods --all --timeout=90s > /dev/null; sleep 2; }
agent_of() { kc -n overlay-dp get pods --field-selector "spec.nodeName=$1" --sort-by .metadata.creationTimestamp -o jsonpath='overlay-dp/{.items[-1].metadata.name}'; }
rolled_out() { works kc -n overlay-dp rollout status daemonset/overlay-dp --timeout=240s; }
verified() { local n; for n in $NODES; do soon 45 "verify on $n" '^0$|exit 0' eval "odp $n verify; echo exit \$?"; done; }
SEES='^[^ ]+ sees [^ ]+$'                      # one server has answered every time
ALL='^(web-[^ ]+ sees [^ ]+ ?){3}$'            # all three of the service 'web' have

(($#)) || set -- $(basename -s .sh "$LAB"/checks/*.sh | grep -vxE 'upgrade|encrypted|removal')
status=0
for NS; do
  echo "== $NS"
  kc delete namespace -l "check=$NS" > /dev/null
  namespace "$NS"
  ( failed=0; . "$LAB/checks/$NS.sh"; exit $failed ) || status=1
  [ "${KEEP:-}" ] || kc delete namespace -l "check=$NS" --wait=false > /dev/null
done
exit $status
