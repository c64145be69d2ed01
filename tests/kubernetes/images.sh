#!/bin/bash
# The images pause:1, tools:1 (for the checks' pods, and CoreDNS), overlay-dp:latest and :2, and overlay-dp:previous.
set -eu
. "$(dirname "$0")/lib.sh"
mkdir -p "$RUN"/images/{pause,tools/usr/local/bin}
cd "$RUN/images"
tar -xOf "$BASE/tools.tar" --wildcards '*bin/busybox' > pause/sleep; chmod +x pause/sleep
cp "$LAB/probe" "$BIN/coredns" tools/usr/local/bin/
tar -C pause -cf pause.tar .; tar -C tools -cf tools.tar usr
"$LAB/mkimage.py" pause.img pause:1 --entrypoint /sleep --entrypoint 100000000 pause.tar
"$LAB/mkimage.py" tools.img tools:1 "$BASE/tools.tar" tools.tar
agent() {  # NAME BINARY TAGS
  install -sD "$2" "$1/usr/bin/overlay-dp"; tar -C "$1" -cf "$1.tar" usr
  "$LAB/mkimage.py" "$1.img" "$3" --entrypoint /usr/bin/overlay-dp "$BASE/agent.tar" "$1.tar"
}
agent latest "$AGENT" overlay-dp:latest,overlay-dp:2
[ -z "${PREVIOUS:-}" ] || agent previous "$PREVIOUS" overlay-dp:previous
