#!/bin/bash
# The writable layer of a container, from one generation to the next.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# Its main command exits once /tmp/exit exists, and writes /last when it is asked to stop.
create_mortal() {
    sk create "$@" --mode strong --image "$image" -- \
        sh -c 'trap "echo goodbye >/last; exit" TERM; until rm /tmp/exit 2>/dev/null; do sleep 0.1; done'
}

make_exit() {
    inside "$1" 'touch /tmp/exit' || true
    sk wait "$1" --for failed
}

# The layers that the agents keep, below the current directory.
kept_layers() { find . -path '*/layers/*.*' -prune -name '*-*.[0-9]*' -print 2>/dev/null || true; }

an_exit_leaves_the_files() {
    create_mortal box
    inside box 'mkdir /out; echo result >/out/file; ln -s /etc/passwd /out/link; rm /bin/vi'
    make_exit box
    sk cp box:/out copied
    prints result cat copied/file
    sk cp box:/out/link copied/target
    prints "$(sk run --image "$image" -- cat /etc/passwd | wc -c)" stat -c %s copied/target
    refuses 'No such file' sk cp box:/bin/vi copied
    sk fork box copy --wait
    prints result inside copy 'cat /out/file'
    sk stop box --keep-files --wait
    sk start box --wait
    prints result inside box 'cat /out/file'
    # It has kept files now, so it needs no stop.
    inside box 'echo second >/out/file'
    make_exit box
    sk start box --wait
    prints second inside box 'cat /out/file'
    sk stop box --keep --wait
    sk start box --wait
    inside box 'test ! -e /out'
    terminate box copy
    eventually prints '' kept_layers
}

# The cluster has two agents.
the_option_keeps_the_files_until_a_reset() {
    local agent
    create_mortal box --keep-files
    inside box 'mkdir -p /app/src; echo one >/app/src/file'
    sk stop box --wait
    sk cp box:/last last
    prints goodbye cat last
    sk start box --wait
    sk update box --env KEY=value --wait
    prints one inside box 'cat /app/src/file; rm /last; echo two >/app/src/file'
    agent=$(agent_of box)
    sk agents drain "$agent"
    sk wait box
    sk agents uncordon "$agent"
    prints "!($agent)" agent_of box
    prints 'two goodbye' inside box 'cat /app/src/file /last'
    # A copy would get another inode.
    inside box 'cd /app; before=$(stat -c %i src/file); mv src lib; test $before = $(stat -c %i lib/file)'
    sk fork box copy --wait
    prints 'lib two' inside copy 'ls /app; cat /app/lib/file'
    refuses --discard-files sk update box --image "${image%:*}:2"
    sk reset box
    sk wait box
    inside box 'test ! -e /app'
    terminate box copy
    eventually prints '' kept_layers
}

a_renamed_directory_of_the_image_is_copied() {
    local look='cd /; find home srv -exec stat -c "%n %F %u %a" {} + | sort; cat srv/*/moved/* | md5sum'
    create box
    inside box 'mkdir -p /srv/a/tools/deep; cp /bin/busybox /srv/a/tools/; echo x >/srv/a/tools/deep/gone'
    sk fork box first --wait
    inside first 'mv /srv/a/tools /srv/a/renamed; rm -r /srv/a/renamed/deep; mkdir /srv/b; mv /srv/a/renamed /srv/b/moved'
    sk fork first second --wait
    prints "$(inside first "$look" | xargs)" inside second "$look"
    inside first 'mv /srv/b /srv/c; mkdir /srv/a/tools; echo new >/srv/c/moved/new'
    sk fork first third --wait
    prints "$(inside first "$look" | xargs)" inside third "$look"
    terminate box first second third
}

a_shared_image_is_not_charged_again() {
    mkdir context
    head -c 8M /dev/urandom >context/tools
    printf 'FROM %s\nCOPY tools /\n' "$image" >context/Dockerfile
    sk image build -t large context
    sk image share large
    sk quota set -n team --storage 1MiB
    sk create box -n team --image large --mode strong -- :pause
    sk exec box -n team -- sh -c 'echo kept >/note'
    sk stop box -n team --keep-files --wait
    sk fork box copy -n team --wait
    sk terminate box -n team --wait
    sk image unshare large
    sk image delete large
    sk image prune --older-than 0s
    sk agents cordon "$(field agent_id get copy -n team)"
    sk fork copy other -n team --wait
    prints "kept $(md5sum <context/tools | xargs)" sk exec other -n team -- sh -c 'cat /note; md5sum </tools'
}

before_a_reboot() {
    create paused
    create kept --keep-files
    create fresh
    for name in paused kept fresh; do inside $name 'echo before >/note'; done
    sk suspend paused
}

after_a_reboot() {
    eventually prints '*STOPPED*processes have ended*' sk get paused
    sk resume paused
    sk wait paused
    prints before inside paused 'cat /note'
    sk wait kept --for failed
    sk start kept --wait
    prints before inside kept 'cat /note'
    sk cp fresh:/note note
    prints before cat note
    sk start fresh --wait
    inside fresh 'test ! -e /note'
    terminate fresh
}

before_a_power_cut() {
    sk stop kept --keep-files --wait
    eventually prints 0 query '[.agents[].pinned_layers // 0 | tonumber] | add' agents list
    sk start kept --wait
    for name in paused kept; do inside $name 'echo later >/note'; done
    sk suspend paused
    eventually prints '?*' find . -path "*/layers/$(field sandbox_id get paused).*/sealed" -size +0
}

after_a_power_cut() {
    sk wait paused --for stopped
    sk resume paused
    sk wait paused
    prints later inside paused 'cat /note'
    sk wait kept --for failed
    sk start kept --wait
    prints before inside kept 'cat /note'
    prints '*were lost, so it has started from its last copy*' sk get kept
}

# forks_cost_their_change STORE WRITER: the writer counts in a file through a shared mapping.
forks_cost_their_change() {
    local round before unchanged changed='cat /changes/* /mapped | md5sum'
    create box
    sk cp "$2" box:/writer
    inside box 'mkdir /data /changes; for i in $(seq 50); do head -c 10m /dev/urandom >/data/$i; done; mkfifo /tmp/in /tmp/out'
    sk exec box --detach -- sh -c '/writer /mapped <>/tmp/in 1<>/tmp/out'
    inside box 'echo >/tmp/in; head -n1 /tmp/out; echo >/changes/0'
    sk fork box first --wait
    unchanged=$(inside box 'cat /data/* | md5sum' | xargs)
    before=$(du -sk "$1" | cut -f1)
    for round in $(seq 50); do
        inside box "head -c 100k /dev/urandom >/changes/$round; echo >/tmp/in; head -n1 /tmp/out"
        sk fork box "copy-$round" --wait
        prints "$unchanged $(inside box "$changed" | xargs)" inside "copy-$round" "cat /data/* | md5sum; $changed"
        terminate "copy-$round"
    done
    echo $((($(du -sk "$1" | cut -f1) - before) / 1024)) >added
}

"$@"
