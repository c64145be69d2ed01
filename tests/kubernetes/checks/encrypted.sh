# Encrypted traffic pauses only briefly while the agents are replaced. The network stays encrypted afterwards.
pod server n2; ready
t "the network is switched" '^yes' works odp n1 network update --encrypted uber-net
nsenter --net=/run/netns/ovk-n1 ping -D -i 0.02 -w 600 "$(ip_of server)" > "$RUN/pings" 2>&1 & ping=$!
for image in overlay-dp:2 overlay-dp:latest; do
  kc -n overlay-dp set image daemonset/overlay-dp install=$image agent=$image > /dev/null
  t "rolled out: $image" '^yes' rolled_out
done
sleep 15; kill -INT $ping; wait
pauses() { awk -F '[][]' '/bytes from/ { if (last && $2 - last > 0.1) printf "%.2f ", $2 - last; last = $2 }' "$RUN/pings"; }
echo "      pauses in seconds: $(pauses)"
t "most pings are answered" ' [0-9](\.[0-9]+)?% packet loss' tail -n 2 "$RUN/pings"
t "no pause lasts a second" '^(0\.[0-9]+ ?)*$' pauses
soon 60 "each node has one pod" '^3$' eval 'kc -n overlay-dp get pods --no-headers | wc -l'
verified
