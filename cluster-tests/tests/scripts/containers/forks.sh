#!/bin/bash
# Forks of containers without a disk.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

LOOK='cat /srv/note /srv/link; stat -c "%u:%g %a %h" /srv/note; ls /tmp; test ! -e /bin/vi; hostname; cat /etc/hostname'

files_are_copied() {
    create box "$@"
    inside box 'mkdir -p /srv; echo one >/srv/note; ln /srv/note /srv/link; chown 1000:1000 /srv/note; chmod 640 /srv/note
        rm /bin/vi; rm -r /tmp; mkdir -p /tmp/new'
    sk exec box --detach --name writer -- sh -c 'i=0; while :; do echo $((i += 1)) >>/a; echo $i >>/b; done'
    sk fork box copy --wait
    prints 'one one 1000:1000 640 2 new copy copy' inside copy "$LOOK"
    # The copy is of one moment, and the source goes on.
    prints '[01]' inside copy 'echo $(($(wc -l </a) - $(wc -l </b)))'
    eventually prints 1 inside box "echo \$((\$(wc -l </a) > $(inside copy 'wc -l </a')))"
    terminate box

    inside copy 'echo two >/srv/note; ln -f /srv/note /srv/link'
    sk suspend copy
    sk fork copy second --wait --request-id $$
    prints '*SUSPENDED*' sk get copy
    prints "$(field sandbox_id get second)" field sandbox_id fork copy second --request-id $$
    terminate copy
    sk image prune --older-than 0s
    sk reset second
    eventually prints 'two two 1000:1000 640 2 new second second' inside second "$LOOK"
    terminate second
}

a_home_is_copied_with_the_root() {
    create box --home-size 32MiB
    inside box 'echo home >~/note; echo root >/note'
    sk fork box all --wait
    sk fork box home --from-last-checkpoint --wait
    prints home inside home 'test ! -e /note; cat ~/note'
    prints 'home root' inside all 'cat ~/note /note'
    terminate box home all
}

a_failed_copy_leaves_the_source_running() {
    create box
    inside box 'touch /.wh.name'
    refuses .wh. sk fork box copy
    inside box 'rm /.wh.name'
    sk fork box copy --wait
    terminate box copy
}

# The copy is held up through the locks that the agent takes for it, and the supervisor is stopped as if it were frozen.
expiry_and_commands_wait_for_a_copy() {
    local directory supervisor fork command
    create source
    inside source 'echo kept >/note'
    directory=$(dirname "$(find . -path "*/$(field sandbox_id get source)/spec.json")")
    supervisor=$(jq .pid "$directory/first.json")
    exec 8>>"$directory/freezer.lock" 9>>"$directory/copy.lock"
    flock 8
    flock 9
    kill -STOP "$supervisor"
    sk update source --ttl 8s
    sk fork source copy --ttl 1h --wait 8>&- 9>&- &
    fork=$!
    inside source 'cat /note' >note 8>&- 9>&- &
    command=$!
    # This outlasts the TTL, and the time that the agent and the control node give a command to start.
    sleep 23
    kill -CONT "$supervisor"
    wait "$command"
    exec 8>&- 9>&-
    wait "$fork"
    prints kept cat note
    prints kept inside copy 'cat /note'
    eventually refuses NOT_FOUND sk get source
    terminate copy
}

"$@"
