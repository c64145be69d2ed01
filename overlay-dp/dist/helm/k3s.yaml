# Values for k3s, started with --flannel-backend=none --disable-network-policy.
network:
  subnet: 10.42.0.0/16
# The directories that /var/lib/rancher/k3s/agent/etc/containerd/config.toml names. If it names none, delete this.
cni:
  confDir: /var/lib/rancher/k3s/agent/etc/cni/net.d
  binDir: /var/lib/rancher/k3s/data/cni
  optionalBinDir: ""
