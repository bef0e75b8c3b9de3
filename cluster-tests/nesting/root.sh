#!/bin/sh
# Usage: root.sh CACHE
# Prints the path of a Debian 13 root with Docker, podman and the other programs that the tests of nesting run.
# Creates it unless CACHE has it. Its name changes with the list of packages.
set -eu

packages='docker.io docker-cli docker-compose docker-buildx podman crun nftables bubblewrap fuse3 bindfs redis-server
    busybox-static iproute2 procps sudo ca-certificates curl'
root=$1/docker-$(echo "$packages" | sha256sum | cut -c-8)
mkdir -p "$1"
exec 9>"$root.lock"
flock 9
if [ ! -d "$root" ]; then
    new=$root.partial
    rm -rf --one-file-system "$new"
    mkdir -p "$new/etc/dpkg/dpkg.cfg.d"
    printf '%s\n' force-unsafe-io 'path-exclude=/usr/share/doc/*' 'path-exclude=/usr/share/locale/*' \
        >"$new/etc/dpkg/dpkg.cfg.d/small"
    # The mount namespace takes debootstrap's mounts with it, even after a failure.
    unshare --mount debootstrap --variant=minbase trixie "$new" >&2
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$new/usr/sbin/policy-rc.d"
    cp /etc/hosts "$new/etc/hosts"
    # shellcheck disable=SC2086 # Each package is an argument.
    DEBIAN_FRONTEND=noninteractive chroot "$new" apt-get install -qy --no-install-recommends $packages >&2
    chroot "$new" apt-get clean
    : >"$new/etc/hosts"
    mv "$new" "$root"
fi
echo "$root"
