name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: check-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    timeout-minutes: 90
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
      - run: .ci/run
