# A release is replaced under traffic, with policies in force. Needs a cluster that was started with it.
timed_pod client n1; pod spy n1; timed_pod server n2; service server server; ready
policy in "podSelector: {matchLabels: {app: server}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]"
policy out "podSelector: {matchLabels: {app: client}}, policyTypes: [Egress], egress: [{to: [{podSelector: {}}]}]"
server=$(ip_of server)
x client probe steady "$server" 8080 /done > "$RUN/steady-pod" 2>&1 &
x client probe steady "$(vip_of server)" 80 /done > "$RUN/steady-service" 2>&1 &
# keeps_trying POD HOST PORT: prints each different answer until the end.
keeps_trying() {
  x "$1" sh -c "for _ in \$(seq 400); do [ ! -e /done ] || break
    for p in tcp udp; do probe \$p $2 $3 & done; wait; done | sort -u"
}
keeps_trying spy "$server" 8080 > "$RUN/denied-pod" 2>&1 &
keeps_trying spy "$(vip_of server)" 80 > "$RUN/denied-service" 2>&1 &
keeps_trying client "$OUTSIDE" 8080 > "$RUN/denied-outside" 2>&1 &
t "a release runs" 'overlay-dp:previous' kc -n overlay-dp get daemonset/overlay-dp -o wide
kc apply -f "$RUN/overlay-dp.yaml" > /dev/null
t "rolled out" '^yes' rolled_out
sleep 10; x client touch /done; x spy touch /done; wait
for way in pod service; do t "nothing lost: $way" '^lost 0 ' cat "$RUN/steady-$way"; done
for way in pod service outside; do t "never open: $way" '^denied$' cat "$RUN/denied-$way"; done
verified
