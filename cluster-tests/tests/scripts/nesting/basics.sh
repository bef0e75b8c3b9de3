#!/bin/bash
# What a sandbox with --nesting can do, with busybox.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

image=localhost:1/busybox:1
nest='unshare -Urmnpf --mount-proc sh -c "mount -t tmpfs none /tmp && echo nested"'

create() { sk create "$@" --mode strong --image $image --runtime-class tested -- :pause; }

only_nesting_allows_user_namespaces() {
    prints nested sk run --image $image --nesting -- sh -c "$nest"
    refuses 'not permitted' sk run --image $image -- sh -c "$nest"
}

root_manages_its_sandbox() {
    create box --nesting --memory 64MiB
    prints '0 [1-9]*' inside box 'echo $(cat /proc/self/uid_map)'
    prints 0:0 inside box 'stat -c %u:%g /bin/busybox'
    prints nested sk exec box --user app -- sh -c "$nest"
    inside box 'ip link add name inner type bridge; echo 1 >/proc/sys/net/ipv4/ip_forward; : </dev/fuse </dev/net/tun'
    inside box 'cd /var/lib/docker; mkdir upper work root; mount -t overlay -o lowerdir=/bin,upperdir=upper,workdir=work none root'

    sk exec box --user app --detach -- httpd -f -p 127.0.0.1:3000
    eventually prints '*socket:*' inside box 'ls -l /proc/$(pidof httpd)/fd'

    # A new control group has no limit of its own.
    prints 137 inside box 'cd /sys/fs/cgroup; [ ! -d memory ] || cd memory; mkdir inner; echo $$ >inner/cgroup.procs
        dd if=/dev/zero of=/dev/null bs=128M count=1 || echo $?'
    terminate_without_a_trace box
}

volumes_keep_their_owners() {
    local flag owners=
    sk volume create data --size 64MiB
    for flag in '' --nesting ''; do
        create owner --volume data:/data ${flag:+"$flag"}
        owners+=' 0:0 1000:7'
        prints "${owners# }" inside owner "cd /data; n=$((10 + ${#owners}))"'; touch $n.a $n.b; chown 1000:7 $n.b; stat -c %u:%g *.?'
        sk terminate owner --wait
    done
}

volumes_keep_their_restrictions() {
    sk volume create fixed --size 16MiB
    create guarded --nesting --volume data:/data --volume fixed:/fixed:ro
    refuses 'denied' inside guarded 'mount -o remount,bind,rw /fixed'
    refuses 'Read-only' inside guarded 'touch /fixed/file'

    # Only the host can create a node. This one is /dev/kmsg.
    inside guarded 'touch /data/marker-of-volume'
    mknod -m 666 "$(find . -name marker-of-volume -printf %h -quit)/node" c 1 11
    refuses "can't create /data/node" inside guarded 'mount -o remount,bind,dev /data || true; true >/data/node'
    sk terminate guarded --wait
}

"$@"
