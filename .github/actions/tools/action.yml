name: tools
description: Provides what xtask doesn't install by itself

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        environment-name: tools
        create-args: kubernetes-helm traefik nodejs=26
        micromamba-root-path: /opt/conda
    - name: Put helm, traefik and node in the PATH
      shell: bash
      run: ln -s /opt/conda/envs/tools/bin/{helm,traefik,node} /usr/local/bin
    - name: Register QEMU for arm64, as systemd would
      shell: bash
      run: |
        apt-get update && apt-get install -y --no-install-recommends qemu-user-static
        mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
        cat /usr/lib/binfmt.d/qemu-aarch64.conf > /proc/sys/fs/binfmt_misc/register
