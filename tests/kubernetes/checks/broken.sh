# A version whose agent can't start gets no further than one node.
agents() { local n; for n in $NODES; do works odp "$n" status 2> /dev/null; done; }
kc -n overlay-dp set env daemonset/overlay-dp -c agent OVERLAY_DP_SMALL_MAPS=neither > /dev/null || exit
sleep 75
t "two nodes have their agents" '^yes yes$' agents
kc -n overlay-dp rollout undo daemonset/overlay-dp > /dev/null
t "rolled back" '^yes' rolled_out
soon 30 "all have agents" '^yes yes yes$' agents
