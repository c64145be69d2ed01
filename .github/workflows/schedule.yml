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
        tier: [dataplane, cluster, docker, swarm, programs, migration, upgrade, machines, bench]
    timeout-minutes: 240
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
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

  explore:
    strategy:
      fail-fast: false
      matrix:
        tier: [advisories, chaos, swarm-chaos, migrations, policies, reference, losses, fuzz, image, minimal-kernel,
          machines-small-buffers, machines-upgrade, machines-swarm, machines-install, arm64, dist]
    timeout-minutes: 240
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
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
      - run: cargo --locked xtask explore ${{ matrix.tier }}
