#!/bin/bash
# Host directories. The directories on offer are in the working directory.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# once SCRIPT FLAG...: runs a script in a new container.
once() { sk run --image "$image" "${@:2}" -- sh -ec "$1"; }

unmount() { umount --lazy --recursive shared docs/mounted; }

sandboxes_on_two_agents_see_each_others_writes() {
    create left --agent-label name=a0 --mount-host shared:/data
    create right --agent-label name=a1 --mount-host shared:/mnt/data --home-size 16MiB --mount-host docs:/home/agent/docs
    [ "$(agent_of left)" != "$(agent_of right)" ]
    inside left 'mkdir -m 777 /data/sub; echo left >/data/sub/left'
    prints 'left manual' inside right 'cd /mnt/data/sub; echo right >right; cat left /home/agent/docs/file'
    prints 'left right' inside left 'cat /data/sub/*'
    prints 'left right' once 'cat /part/*' --mount-host shared/sub:/part
    prints '*shared (writable for default)*' sk agents get "$(agent_of left)"

    # The files are in no copy of a sandbox, and outlast it.
    sk fork left copy
    sk wait copy --for running
    inside left 'echo later >/data/sub/left'
    prints later inside copy 'cat /data/sub/left'
    terminate left right copy
    prints 'later right' cat shared/sub/left shared/sub/right

    refuses 'without the requested labels' create box --agent-label name=a2 --mount-host shared:/data
    refuses 'on offer to namespace default: docs, project, shared;' create box --mount-host shard:/data
    refuses 'cannot be combined with nesting' create box --nesting --mount-host shared:/data
    refuses 'needs an image' sk create box --mount-host shared:/data -- true
}

another_namespace_cannot_mount_it() {
    local token
    token=$(query .token token create other --role user -n other)
    SANDKEEPER_TOKEN=$token refuses 'on offer to namespace other: docs;' once true -n other --mount-host shared:/data
    SANDKEEPER_TOKEN=$token prints manual once 'cat /docs/file' -n other --mount-host docs:/docs

    # A warm instance already has the directory.
    sk template create lent --image "$image" --mount-host shared:/data --warm-min 1 -- :pause
    sk template share lent
    eventually prints 1 query .template.pool.ready template get lent
    SANDKEEPER_TOKEN=$token refuses 'on offer to namespace other: docs;' sk create box -n other --template default/lent
    [[ $(sk create box --template lent 2>&1) == *'claimed a warm instance'* ]]
    prints later inside box 'cat /data/sub/left'
    terminate box
    sk template delete lent
}

templates_and_files_have_host_mounts() {
    sk template create reader --image "$image" --mount-host shared/sub:/data:ro -- :pause
    sk template update reader --env A=b
    sk create box --template reader --mode strong
    prints '*"shared/sub:/data:ro"*' sk get box -o json
    refuses Read-only inside box 'cat /data/left; touch /data/new'
    printf 'name: filed\nimage: %s\ncommand: [":pause"]\nmount_host: docs:/docs\n' "$image" >sandbox.yaml
    sk create --batch sandbox.yaml
    sk wait filed --for running
    prints manual inside filed 'cat /docs/file'
    terminate box filed
}

read_only_is_recursive() {
    create box --mount-host docs:/docs --mount-host shared:/data "$@"
    prints 'manual manual' inside box 'cat /docs/file /docs/mounted/file'
    refuses Read-only inside box 'touch /docs/new'
    refuses Read-only inside box 'touch /docs/mounted/new'
    prints 3 inside box 'grep -E " /(docs|data)" /proc/mounts | grep -c nosuid,nodev'
    terminate box
}

the_user_acts_as_the_owner() {
    local edit='cd /work; stat -c %u file; echo more >>file; mkdir new; echo new >new/file'
    prints 0 once "$edit" --mount-host project:/work "$@"
    prints '1234:1234 1234:1234' stat -c %u:%g project/new project/new/file
    rm -r project/new
    image=localhost:1/app:1 create box --mount-host project:/work "$@"
    prints 1000 inside box "$edit"
    prints '1234:1234 1234:1234' stat -c %u:%g project/new project/new/file
    sk exec box --user root -- touch /work/new/roots
    prints 2000000000 stat -c %u project/new/roots
    terminate box
    rm -r project/new
}

a_subdirectory_reaches_nothing_outside() {
    once 'cd /data; mkdir real; ln -s ../outside up; ln -s "$TOP" real/top; ln -s real inward' \
        --mount-host shared:/data --env "TOP=$PWD"
    refuses '".."' once true --mount-host shared/../outside:/data
    local subdir
    for subdir in up real/top/outside inward; do
        refuses 'contains a symbolic link' once true --mount-host "shared/$subdir:/data"
    done
    refuses 'No such file' once true --mount-host shared/missing:/data
    refuses 'Not a directory' once true --mount-host docs/file:/data
    refuses 'No such file' once 'cat /data/up/file' --mount-host shared:/data
}

a_swapped_subdirectory_reaches_nothing_outside() {
    local mounted=0 refused=0 seen
    mkdir shared/swapped
    echo inside >shared/swapped/file
    ln -s "$PWD/outside" shared/link
    # renameat2 with RENAME_EXCHANGE, so that the name always exists.
    timeout 10m python3 -c 'import ctypes, time
while ctypes.CDLL(None).renameat2(-100, b"shared/swapped", -100, b"shared/link", 2) == 0: time.sleep(0.003)' >/dev/null 2>&1 &
    # shellcheck disable=SC2064 # The id is known now.
    trap "kill $!" EXIT
    while ((mounted < 10 || refused < 10)); do
        ((mounted + refused < 500)) || fail "only $mounted mounted, and $refused refused"
        seen=$(once 'cat /data/file' --mount-host shared/swapped:/data 2>&1) || true
        case $seen in
        *secret*) fail "it has read a file outside: $seen" ;;
        *inside*) mounted=$((mounted + 1)) ;;
        *'contains a symbolic link'*) refused=$((refused + 1)) ;;
        *) fail "unexpected result: $seen" ;;
        esac
    done
}

root_cannot_leave_a_setuid_program() {
    # This mount honours setuid bits.
    mount -t tmpfs tmpfs shared/real
    refuses 'without nosuid' once true --agent-label name=a0 --mount-host shared:/data
    refuses 'without nosuid' once true --agent-label name=a0 --mount-host shared/real:/data
    once true --agent-label name=a0 --mount-host shared:/data:ro
    refuses 'mount --bind -o nosuid' timeout 1m "$BINARY" agent --data-dir refused --runtime oci --host-dir real=shared/real:rw
}

"$@"
