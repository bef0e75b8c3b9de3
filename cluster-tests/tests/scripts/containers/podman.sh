#!/bin/bash
# Usage: podman.sh PODMAN DEVICES SCRIPT FLAG...
# Runs a script in a container of podman with BusyBox and no network. DEVICES is a directory from `fixtures/cdi.sh`.
set -euo pipefail
[[ ${PRIVATE_MOUNTS:-} ]] || PRIVATE_MOUNTS=1 exec unshare --mount --propagation private "$0" "$@"
program=$(command -v "$1") || { echo "error: $1 is missing; SANDKEEPER_TEST_PODMAN names podman 5" >&2 && exit 1; }
devices=$(realpath "$2")

# All that podman writes goes with this namespace.
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/{dev/{dri,pts,shm},root/{bin,etc,tmp}}
cp /bin/busybox /run/root/bin/
chroot /run/root /bin/busybox --install -s /bin
printf 'root:x:0:0::/:/bin/sh\napp:x:1000:1000::/tmp:/bin/sh\n' >/run/root/etc/passwd
printf 'root:x:0:\napp:x:1000:\n' >/run/root/etc/group
[[ $* != *--uidmap* ]] || chown -hR 300000:300000 /run/root

# In a user namespace, podman ignores `hostPath`, and expects each node at its path in the container.
cp -a /dev/{full,null,random,tty,urandom,zero} "$devices"/dev/{disk,nvidia}* /run/dev/
cp -a "$devices/dev/render0" /run/dev/dri/renderD128
cp -a "$devices/dev/render1" /run/dev/dri/renderD129
mount --bind /run/dev /dev

# The runc beside podman knows its version of the OCI specification.
export PATH=${program%/*}:$PATH HOME=/run TMPDIR=/run PODMAN_IGNORE_CGROUPSV1_WARNING=1
podman=(podman --root /run/storage --runroot /run/state --tmpdir /run/libpod --storage-driver vfs --network-config-dir /run/networks
    --cgroup-manager cgroupfs --events-backend none --runtime "$(command -v runc)" --cdi-spec-dir "$devices/specs")
container=$("${podman[@]}" create --rm --network none --cgroups no-conmon --cgroup-parent / --log-driver none --ulimit host \
    "${@:4}" --rootfs /run/root /bin/sh -c "$3")
# The hooks read the container's bundle, also as root of a user namespace.
chmod -R a+rX /run/storage
"${podman[@]}" start --attach "$container"
