#!/bin/bash
# Usage: interpreter.sh BINARY CACHE_DIR [FLAGS OF DEV...]
# Prints the path of an OCI archive with the image of code-interpreter-v1, built on the image of base.sh.
# The cache's key covers the template's sources, so BINARY must be built from them.
# A build needs root, crun, and the registries of Debian, PyPI and npm.
set -euo pipefail

here=$(dirname "$(realpath "$0")")
binary=$(realpath "$1")
base=$("$here/base.sh" "$2")
template=code-interpreter-v1
version=$({
    echo "${base##*/}" "${@:3}"
    find "$here/../../node/gateway/src/builtin" -type f ! -name '*.pyc' -print0 | LC_ALL=C sort -z | xargs -0 cat
} | sha256sum | cut -c-12)
archive=${base%/*}/interpreter-$version.tar

exec 9>"$archive.lock"
flock 9
if [[ ! -f $archive ]]; then
    unset "${!SANDKEEPER_@}"
    work=$(mktemp -d)
    chmod 711 "$work"
    touch "$work/log"
    # With the host's network, the build needs no change to the host's firewall.
    "$binary" dev --data-dir "$work/dev" --nodes 1 --agents 1 --runtime oci --install $template --base-image "$base" \
        --build-network host "${@:3}" </dev/null >"$work/log" 2>&1 9>&- &
    dev=$!
    trap 'kill "$dev" 2>/dev/null || :; wait; rm -rf --one-file-system "$work"' EXIT
    until grep -q '^Ready in' "$work/log"; do
        kill -0 "$dev" 2>/dev/null || { tail -n 40 "$work/log" >&2 && exit 1; }
        sleep 1
    done
    SANDKEEPER_SERVERS=$(sed -n 's/^ *export SANDKEEPER_SERVERS=//p' "$work/log")
    export SANDKEEPER_SERVERS
    image=$("$binary" template get $template --output json | jq -er 'first(.. | .image? | strings)')
    "$binary" image export "$image" - >"$archive.partial"
    mv "$archive.partial" "$archive"
fi
echo "$archive"
