name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

env:
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  release:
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
      - run: cargo --locked xtask test
      - run: cargo xtask dist --image "$IMAGE" --source "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - run: cargo xtask publish --image "$IMAGE" --tag "$GITHUB_REF_NAME" --user "$GITHUB_ACTOR"
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          REGISTRY_PASSWORD: ${{ github.token }}
