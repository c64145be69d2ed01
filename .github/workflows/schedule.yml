name: schedule

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tier:
    strategy:
      fail-fast: false
      matrix:
        # The tier kubernetes needs cgroup v1, which GitHub's runners don't have.
        tier: [advisories, ebpf, bench, image, install, tutorial, from-0.1.0, from-0.2.0, from-0.3.0, from-0.4.0, from-0.5.0, from-0.6.0,
          chaos, swarm-chaos, migrations, reference, losses, fuzz, minimal-kernel, machines, machines-upgrade, machines-swarm,
          machines-install, arm64, dist]
    timeout-minutes: 240
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      # The labs' daemons can't keep their layers on the container's overlayfs.
      options: >-
        --privileged --init --cgroupns=host --volume /lib/modules:/lib/modules:ro
        --volume /run/overlay-lab --volume /var/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/tools
      - run: cargo --locked xtask tiers ${{ matrix.tier }}
