#!/bin/bash
# Containers with --save-memory, on two agents.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# A process whose only state is in its memory: it responds with the word that it was started with, and a count.
SERVER='mkfifo /tmp/in /tmp/out; n=0; while read -r _ </tmp/in; do echo "$0 $((n += 1))" >/tmp/out; done'

serve() {
    sk exec "$1" --detach -- sh -c "$SERVER" "$2"
    eventually inside "$1" 'test -p /tmp/out'
}
ask() { inside "$1" 'echo >/tmp/in; cat /tmp/out'; }

# resume_elsewhere SANDBOX AGENT
resume_elsewhere() {
    sk agents cordon "$2"
    sk resume "$1"
    sk agents uncordon "$2"
    prints "!($2)" agent_of "$1"
}

processes_continue_on_another_agent() {
    local first slots
    slots=$(allocated slots)
    create box --save-memory --memory 128MiB --cpu 1 --home-size 64MiB "$@"
    serve box kept
    prints 'kept 1' ask box
    inside box 'mkdir /www; echo page >/www/index.html; echo note >~/note; echo shared >/dev/shm/note; httpd -p 8000 -h /www
        httpd -p "$(ip -4 -o address show eth0 | sed "s/.*inet \([0-9.]*\).*/\1/"):8001" -h /www'
    sk exec box --detach -- nc -ll -p 7000 -e cat
    eventually inside box 'netstat -ltn | grep :7000'
    # These hold a loopback connection, a connection over the network interface, and a deleted file.
    inside box 'mkfifo /tmp/local /tmp/remote /tmp/deleted; : >/tmp/echoed'
    sk exec box --detach -- sh -c 'nc 127.0.0.1 7000 <>/tmp/local >/tmp/echoed'
    sk exec box --detach -- sh -c 'nc "$(ip -4 -o address show eth0 | sed "s/.*inet \([0-9.]*\).*/\1/")" 7000 <>/tmp/remote; touch /tmp/reset'
    sk exec box --detach -- sh -c 'head -c 3000000 /dev/zero >/big; exec </big; rm /big; cat /tmp/deleted; wc -c >/tmp/size'
    eventually prints 4 inside box 'netstat -tn | grep -c :7000.*ESTABLISHED'
    sk exec box -- sh -c 'touch /tmp/attached; sleep 600' &
    eventually inside box 'test -e /tmp/attached'

    first=$(agent_of box)
    prints '*SUSPENDED(saved)*' sk suspend box
    wait $! && fail 'a connected command outlived the suspend'
    prints "$slots" allocated slots
    resume_elsewhere box "$first"

    prints 'kept 2' ask box
    prints 'page note shared' inside box 'wget -qO- 127.0.0.1:8000; cat ~/note /dev/shm/note'
    inside box 'echo ping >/tmp/local; : >/tmp/deleted'
    eventually prints 'ping 3000000' inside box 'cat /tmp/echoed /tmp/size /tmp/reset'
    eventually prints '!(*sleep 600*)' inside box ps
    prints $((128 << 20)) memory_limit box
    prints 100000 cpu_limit box
    prints 137 inside box 'dd if=/dev/zero of=/dev/null bs=200M count=1 || echo $?'
    refuses 'not permitted' inside box 'unshare -U true'
    refuses 'Read-only' inside box 'touch /.sandkeeper/file'
    prints 0 inside box 'wc -c </proc/keys'

    sk suspend box
    sk resume box
    prints 'kept 3' ask box
    sk stop box --wait
    sk start box --wait
    prints note inside box 'test ! -e /www; cat ~/note'
    terminate box
}

forks_diverge_and_a_drain_moves_them() {
    local name agent
    create box --save-memory --disk 64MiB
    serve box shared
    prints 'shared 1' ask box
    sk fork box one --wait
    sk fork box two --wait
    prints 'shared 2' ask one
    for name in box one two; do
        prints "$name $name $(field sandbox_id get $name) ${name}" inside $name \
            'hostname; cat /etc/hostname; echo $SANDKEEPER_SANDBOX_ID; tail -n1 /etc/hosts | grep -o "[a-z]*$"'
    done
    agent=$(agent_of one)
    sk agents drain "$agent"
    eventually prints "!($agent|)" agent_of one
    eventually prints 'shared 3' ask one
    eventually prints 'shared 2' ask two
    eventually prints 'shared 2' ask box
    sk agents uncordon "$agent"
    terminate box one two
}

a_fork_can_leave_the_memory_out() {
    create box --save-memory
    serve box gone
    sk fork box files --files-only --wait
    prints '' inside files 'test -p /tmp/in; ps | grep [m]kfifo || true'
    sk fork box last --from-last-checkpoint --wait
    inside last 'test -p /tmp/in'
    prints 'gone 1' ask box
    sk suspend box
    sk fork box other --files-only --wait
    prints '' inside other 'test -p /tmp/in; ps | grep [m]kfifo || true'
    terminate box files last other
}

a_template_starts_from_a_golden_instance() {
    sk template create saved --image "$image" --save-memory --ready-command 'test -p /tmp/out' -- \
        sh -c "echo started; exec sh -c '$SERVER' \$(cat /proc/sys/kernel/random/uuid)"
    eventually prints ready query .template.pool.memory_snapshot template get saved
    sk create one --template saved --mode strong -e OWN=1
    sk create two --template saved --mode strong --idle-timeout 1s
    prints "$(ask two)" ask one
    prints '1 one' inside one 'echo $OWN $SANDKEEPER_SANDBOX_NAME'
    eventually prints '*SUSPENDED(saved)*' sk list --phase suspended
    prints '* 2' ask two
    terminate one two
    sk template delete saved
}

a_failed_save_leaves_the_container_whole() {
    create box --save-memory --memory 32MiB --disk 64MiB
    serve box whole
    inside box 'touch /dev/mqueue/queue'
    refuses 'CRIU: ' sk suspend box
    sk resume box
    prints 'whole 1' ask box

    # The host fills the machine volume.
    local filler
    inside box 'rm /dev/mqueue/queue'
    filler=$(dirname "$(find "${DEV_DIR:-.}" -type d -name supervisor -print -quit)")/filler
    fallocate -l 1G "$filler" || true
    rm -r "${filler%/*}/supervisor"
    fallocate -l 1G "$filler" || true
    refuses 'No space left' sk suspend box
    sk resume box
    prints 'whole 2' ask box

    rm "$filler"
    sk suspend box
    sk resume box
    prints 'whole 3' ask box
    terminate box
}

a_moved_mount_does_not_become_writable() {
    create box --save-memory --home-size 32MiB --mount-image "$image:/opt/agent"
    inside box 'mv /opt /other; mv /home /opt; mv /other /home'
    refuses 'the mount at /opt/agent was moved' sk suspend box
    sk resume box
    inside box 'mv /opt /other; mv /home /opt; mv /other /home'
    sk suspend box
    sk resume box
    refuses 'Read-only' inside box 'test -e /opt/agent/bin/busybox; touch /opt/agent/new'
    terminate box
}

# in_turns COUNT: more sandboxes than slots.
in_turns() {
    local number
    sk template create turns --image "$image" --save-memory --memory 32MiB -- :pause
    eventually prints ready query .template.pool.memory_snapshot template get turns
    for number in $(seq "$1"); do
        sk create "box$number" --template turns --mode strong
        serve "box$number" "word$number"
        sk suspend "box$number"
    done
    prints 0 allocated slots
    turn() {
        sk resume "box$1" --wait-for-capacity --deadline 5m
        prints "word$1 1" ask "box$1"
        sk suspend "box$1"
    }
    local turns=()
    for number in $(seq "$1"); do
        turn "$number" &
        turns+=($!)
    done
    for number in "${turns[@]}"; do wait "$number"; done
}

refusals() {
    refuses 'cannot be combined with nesting' create box --save-memory --nesting
    refuses 'network HOST' create box --save-memory --network host
    refuses 'no_init' create box --save-memory --no-init
    refuses 'needs an image' sk create box --save-memory -- :pause
}

needs_the_flag() { refuses '--allow-save-memory' create box --save-memory; }

"$@"
