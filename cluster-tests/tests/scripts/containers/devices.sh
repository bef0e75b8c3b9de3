#!/bin/bash
# Devices. Those of agent `aN` are in the directory `devices-aN`. See `support/harness/cluster/devices.rs`.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

GPU0=nvidia.com/gpu=GPU-5c89852c-d268-c3f3-1b07-005d5ae1dc3f
GPU1=nvidia.com/gpu=GPU-f3b1a2c4-77e0-4d1b-9a55-0c6e8d2b7a10
DISKS='example.com/disk=disk0 example.com/disk=disk1'

# Prints the names of the GPUs and disks that a container can read.
READ='for node in /dev/disk? /dev/nvidia?; do [ ! -e $node ] || head -n1 $node; done'

# Prints one line for everything that a CDI file can give a container.
DESCRIBE='exec 2>/dev/null
    for node in $(find /dev -type b -o -type c | grep -v /pts/); do stat -c "node %n %F %t:%T" $node; done
    for node in /dev/disk* /dev/nvidia*; do [ ! -e $node ] || echo "read $node $(head -n1 $node)"; done
    grep -v " /dev/" /proc/mounts | while read -r _ path _ flags _; do
        echo mount $path $(echo $flags | tr , "\n" | grep -xE "ro|rw|nosuid|nodev|noexec")
    done
    env | grep -vE "^(HOSTNAME=|SANDKEEPER_)" | sed "s/^/variable /"
    for group in $(id -G); do echo "group $group"; done
    echo "hooks $(readlink /usr/lib/libcuda.so.1) $(cat /usr/lib/libcuda.so.1 /etc/ld.so.cache | xargs)"
    echo "program $(/usr/bin/nvidia-smi)"'

offered() { query '.agent.devices[]? | select(.missing | not) | .name' agents get a0; }
holders() { query '.agent.devices[]? | .sandbox // "" | select(. != "")' agents get a0; }
assigned() { query '.sandbox.assigned_devices[]?' get "$@"; }

# difference WITHOUT WITH: the lines that only one of two descriptions has.
difference() { { diff <(sort -u <<<"$1") <(sort -u <<<"$2") || true; } | grep '^[<>]' | sort; }

# same WHAT EXPECTED FOUND
same() { [[ $2 == "$3" ]] || fail "$1 differs from podman's container: $(diff <(echo "$2") <(echo "$3"))"; }

# describing NAME FLAG...: creates a container whose workload describes it, and prints that description.
describing() {
    sk create "$@" --mode strong --grace 0s --image "$image" -- \
        sh -c "($DESCRIBE) >/tmp/new; mv /tmp/new /tmp/description; exec sleep 3600" >&2
    eventually inside "$1" 'cat /tmp/description'
}

# The engines differ in much else, so this compares what devices add to a container of each.
# compare PODMAN AGENT USER REQUEST...
compare() {
    local place=(--agent-label "name=$2") reference=("${0%/*}/podman.sh" "$1" "devices-$2" "$DESCRIBE" --user "$3")
    local without with devices expected
    [[ $2 == a0 ]] || reference+=(--uidmap 0:300000:65536)
    [[ $3 == root ]] || local image=localhost:1/app:1
    without=$(describing plain "${place[@]}")
    with=$(describing box "${place[@]}" "${@:4}")
    mapfile -t devices < <(assigned box)
    expected=$(difference "$("${reference[@]}")" "$("${reference[@]}" "${devices[@]/#/--device=}")")
    prints '*> group 4242 *> hooks libcuda.so.550.54 driver /usr/lib false *> program smi *> read /dev/nvidia0 nvidia0 *' \
        echo "$expected"
    [[ $without != *block* ]] || fail "a container without devices has one: $without"

    same "the workload of $3 on $2" "$expected" "$(difference "$without" "$with")"
    same "a command of $3 on $2" "$expected" "$(difference "$(inside plain "$DESCRIBE")" "$(inside box "$DESCRIBE")")"
    prints '*4242*' sk exec box --user app -- id -G
    # Only the group may open this node. A user namespace maps no group of the host.
    [[ $2 != a0 ]] || prints nvidia0 sk exec box --user app -- head -n1 /dev/dri/renderD128
    terminate plain box
}

# a_container_sees_what_podmans_sees PODMAN AGENT
a_container_sees_what_podmans_sees() {
    compare "$@" root --gpus 1 --device example.com/disk
    compare "$@" app --device nvidia.com/gpu=2
}

# opens SANDBOX NODE: reads a node of the host from the sandbox's control group, with all capabilities.
opens() {
    local top=/sys/fs/cgroup group
    [[ ! -d $top/devices ]] || top+=/devices
    group=$(find "$top" -type d -name "$(field sandbox_id get "$1")" | grep .) || fail "$1 has no control group for devices"
    sh -ec 'echo $$ >"$0/cgroup.procs"; exec head -n1 "$1"' "$group" "$2"
}

# no_other_device_opens AGENT
no_other_device_opens() {
    local name numbers sandbox
    create box --agent-label "name=$1" --gpus 1
    create plain --agent-label "name=$1"
    prints nvidia0 inside box "$READ"
    prints '' inside plain "$READ"
    prints nvidia0 opens box "devices-$1/dev/nvidia0"
    for name in box:{nvidia1,disk0,unlisted} plain:{nvidia0,nvidiactl}; do
        sandbox=${name%:*} name=${name#*:}
        numbers=$(stat -c '%Hr %Lr' "devices-$1/dev/$name")
        refuses 'not permitted' inside "$sandbox" "mknod /dev/$name b $numbers; head -n1 /dev/$name"
        # A container cannot create nodes. One with devices could not open them either.
        [[ $sandbox == plain ]] || refuses 'not permitted' opens box "devices-$1/dev/$name"
    done
    terminate box plain
}

# Leaves both GPUs held, and a sandbox that waits for one.
every_gpu_has_one_holder() {
    prints "$DISKS $GPU0 $GPU1" offered
    prints "*$GPU0 (free)*" sk agents get a0
    create one --gpus 1
    create two --device nvidia.com/gpu
    prints nvidia0 inside one "$READ"
    prints nvidia1 inside two "$READ"
    prints "*$GPU0 (held by default/one) $GPU1 (held by default/two)*" sk agents get a0
    prints '*DEVICES*2/4*' sk agents list
    prints "*assigned devices $GPU1*" sk get two
    prints "*with devices $GPU1*" sk history two
    refuses 'too few free devices' create three --gpus 1
    sk create three --gpus 1 --wait-for-capacity --image "$image" -- :pause
    prints '*PENDING*devices*' sk explain three
}

a_waiting_sandbox_gets_the_freed_gpu() {
    eventually prints nvidia0 inside one "$READ"
    prints 'default/one default/two' holders
    # A frozen sandbox may have the device open.
    sk suspend two
    prints 'default/one default/two' holders
    prints '*PENDING*' sk get three
    sk resume two
    sk stop two --keep-files --wait
    sk wait three --for running
    prints nvidia1 inside three "$READ"
    refuses 'too few free devices' sk start two
    terminate one
    sk start two --wait
    prints nvidia0 inside two "$READ"
    terminate two three
    prints '' holders
}

templates_files_and_forks_have_devices() {
    prints 'disk0 disk1' sk run --image "$image" --device example.com/disk=2 -- sh -c "$READ"
    eventually prints '' holders
    printf 'name: filed\nimage: %s\ncommand: [":pause"]\ngpus: 1\ndevices: [example.com/disk]\n' "$image" >sandbox.yaml
    sk create --batch sandbox.yaml
    sk wait filed --for running
    prints 'disk0 nvidia0' inside filed "$READ"

    inside filed 'echo kept >/note'
    sk fork filed copy --wait
    prints 'kept disk1 nvidia1' inside copy "cat /note; $READ"
    refuses 'too few free devices' sk fork filed third
    terminate filed copy

    sk template create gpu --image "$image" --gpus 1 --warm-min 1 --warm-max 1 -- :pause
    eventually prints 1 query .template.pool.ready template get gpu
    [[ $(sk create box --template gpu 2>&1) == *'claimed a warm instance'* ]]
    prints nvidia0 inside box "$READ"
    prints "$GPU0" assigned box
    sk create other --template gpu --device example.com/disk
    prints disk0 inside other "$READ"

    # Another namespace gets a sandbox of its own instead of the instance.
    sk template share gpu
    eventually prints 1 query .template.pool.ready template get gpu
    terminate box
    sk create guest -n other --template default/gpu --wait-for-capacity
    prints false query '.sandbox.claimed // false' get guest -n other
    sk terminate guest -n other --wait
    terminate other
    sk template delete gpu
    eventually prints '' holders
}

a_device_that_disappears_is_not_offered() {
    create box --gpus 1
    mv devices-a0/dev/{,gone-}nvidia1
    eventually prints "$DISKS $GPU0" offered
    refuses 'too few free devices' create other --gpus 1

    mv devices-a0/dev/{,gone-}nvidia0
    eventually prints "*$GPU0 (missing, held by default/box)*" sk agents get a0
    prints '*RUNNING*' sk get box
    terminate box
    prints "$DISKS" query '.agent.devices[].name' agents get a0

    mv devices-a0/dev/{gone-,}nvidia0
    mv devices-a0/dev/{gone-,}nvidia1
    eventually prints "$DISKS $GPU0 $GPU1" offered
    prints 'nvidia0 nvidia1' sk run --image "$image" --gpus 2 -- sh -c "$READ"
    eventually prints '' holders
}

findings() { { sk doctor cluster -o json || true; } | jq -r '.findings[] | select(.check == "devices") | .message'; }

a_damaged_file_withdraws_only_its_own_devices() {
    local specs=devices-a0/specs
    create box --device example.com/disk
    cp $specs/disks.json disks.json
    head -c 100 disks.json >$specs/disks.json
    eventually prints "$GPU0 $GPU1" offered
    eventually prints '*device errors*disks.json*' sk agents get a0
    prints '*disks.json*' findings
    refuses example.com/disk create other --device example.com/disk
    prints nvidia0 sk run --image "$image" --gpus 1 -- sh -c "$READ"
    prints disk0 inside box "$READ"

    cp disks.json $specs/
    printf 'devices: [\n\t\0' >$specs/other.yaml
    eventually prints "$DISKS $GPU0 $GPU1" offered
    eventually prints '*other.yaml*' findings
    rm $specs/other.yaml
    eventually prints '' query '.agent.device_errors[]?' agents get a0
    prints disk1 sk run --image "$image" --device example.com/disk -- sh -c "$READ"
    terminate box
}

impossible_requests_fail_at_once() {
    local flags
    # A request that no agent could ever meet does not wait.
    for flags in --mode=fast --wait-for-capacity; do
        refuses 'kind example.com/tpu; choose an offered kind' sk create box $flags --image "$image" --device example.com/tpu -- :pause
        refuses 'the most is 2' sk create box $flags --image "$image" --gpus 3 -- :pause
    done
    refuses 'is a path' create box --device /dev/nvidia0
    refuses 'is not a count' create box --gpus all
    refuses 'is not a count' create box --device nvidia.com/gpu=0
    refuses 'not a kind of device' create box --device tpu
    refuses 'listed twice' create box --device example.com/disk --device example.com/disk
    refuses 'needs an image' sk create box --gpus 1 -- true
    refuses 'combined with save_memory' create box --gpus 1 --save-memory
    refuses 'with gVisor' create box --gpus 1 --runtime-class gvisor
    refuses 'not for virtual machines' create box --gpus 1 --runtime-class qemu
    refuses 'combined with save_memory' sk template create saved --image "$image" --gpus 1 --save-memory -- :pause
    prints 0 query '.sandboxes | length' list

    refuses 'invalid device kind' timeout 1m "$BINARY" agent --data-dir refused --runtime oci --device-kind gpu
    refuses 'cannot give devices' timeout 1m "$BINARY" agent --data-dir refused --runtime process --device-kind nvidia.com/gpu
}

a_quota_counts_devices_of_all_kinds() {
    sk quota set --devices 2
    create box --gpus 1 --device example.com/disk
    prints '*DEVICES*2/2*' sk quota get
    refuses QUOTA_EXCEEDED create other --gpus 1
    refuses QUOTA_EXCEEDED sk fork box copy
    create plain
    sk stop box --keep-files --wait
    create other --gpus 1
    refuses QUOTA_EXCEEDED sk start box
    sk quota set --devices unlimited
    sk start box --wait
    terminate box other plain
}

# denied ARGUMENT...: the command fails for lack of the grant.
denied() { SANDKEEPER_TOKEN=$(cat plain.token) refuses '`devices`' sk "$@"; }

# Leaves the template `cold`, and the token `plain.token` with every other grant.
no_route_gives_a_device_without_the_grant() {
    local granted
    query .token token create plain --role user -n default \
        --grant host-network --grant host-ports --grant process --grant nesting >plain.token
    granted=$(query .token token create granted --role user -n default --grant devices)
    SANDKEEPER_TOKEN=$granted create running --gpus 1
    SANDKEEPER_TOKEN=$granted create stopped --gpus 1
    sk stop stopped --keep-files --wait
    sk template create cold --image "$image" --gpus 1 -- :pause
    sk template create warm --image "$image" --device example.com/disk --warm-min 1 --warm-max 1 -- :pause
    sk template create plain --image "$image" -- :pause
    sk template create shared -n other --image "$image" --gpus 1 -- :pause
    sk template share shared -n other
    eventually prints 1 query .template.pool.ready template get warm

    denied create box --image "$image" --gpus 1 -- :pause
    denied run --image "$image" --device example.com/disk -- true
    printf 'name: filed\nimage: %s\ncommand: [":pause"]\ngpus: 1\n' "$image" >sandbox.yaml
    denied create --batch sandbox.yaml
    denied create box --template cold
    denied create box --template warm
    denied create box --template other/shared
    denied create box --template plain --gpus 1
    denied template create own --image "$image" --gpus 1 -- :pause
    denied template update plain --gpus 1
    denied template update cold --warm-min 1
    denied fork running copy
    denied fork stopped copy
    denied start stopped
    denied reset running
    denied update running --failure-policy auto-recreate
    denied update running --env LD_PRELOAD=/tmp/library.so
    denied exec running -- true
    prints 'running stopped' query '[.sandboxes[].name] | sort[]' list
    prints 2 query '[.agent.devices[] | select((.sandbox_id // "") != "")] | length' agents get a0

    SANDKEEPER_TOKEN=$(cat plain.token) sk run --image "$image" -- true
    SANDKEEPER_TOKEN=$granted sk start stopped --wait
    SANDKEEPER_TOKEN=$granted prints nvidia1 inside stopped "$READ"
    sk template delete warm
    terminate running stopped
}

"$@"
