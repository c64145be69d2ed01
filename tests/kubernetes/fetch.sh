#!/bin/bash
# Gets what the lab is made of, once: Kubernetes from conda-forge, and root file systems from this machine's Debian mirror.
set -eu
. "$(dirname "$0")/lib.sh"
version=${K8S_VERSION:-1.34}
mkdir -p "$BASE"; cd "$BASE"
[ -x "$BIN/kubelet" ] || micromamba create -qy -p "$BASE/conda" --override-channels -c conda-forge \
  kubernetes-{server,node,client}="$version" etcd coredns
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Identifier: Packages' 'Origin: Debian' | grep -vm1 security)
debian() {  # SUITE TARGET PACKAGES
  [ ! -e "$2" ] || return 0
  unshare --mount mmdebstrap --quiet --variant=essential --mode=root --include="$3" \
    --keyring=/usr/share/keyrings/debian-archive-keyring.gpg --aptopt='Acquire::Check-Valid-Until "false"' \
    --dpkgopt=force-unsafe-io --dpkgopt=path-exclude=/usr/share/{man,doc,locale}/\* "$1" "new-$2" "deb $mirror $1 main"
  mv "new-$2" "$2"
}
debian forky machine containerd,runc,containernetworking-plugins,iptables,nftables,conntrack,iproute2,mount,procps,tini,curl,tcpdump,python3-minimal
debian bookworm agent.tar nftables,iptables      # the last release needs nft
debian bookworm tools.tar busybox-static,curl,iperf3,python3-minimal
[ -e bookworm ] || tar -xf agent.tar --one-top-level=bookworm ./usr/sbin/nft ./usr/lib/x86_64-linux-gnu
