#!/bin/bash
# What programs do in a container with --save-memory: each state is either restored, or refused before the kill.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# start NAME SCRIPT [FLAG...]
start() { sk exec box --detach --name "$1" "${@:3}" -- sh -c "$2"; }

# The arguments of the processes that sleep.
sleepers() { inside box 'ps -A -o args | sed -n "s/^sleep //p" | sort'; }

save_and_resume() {
    prints '*SUSPENDED(saved)*' sk suspend box
    sk resume box
}

# Installs /subject, which does what BusyBox cannot.
install_subject() {
    cc -static -pthread -o subject "${0%/*}/subject.c"
    sk exec box -i -- sh -c 'cat >/subject; chmod +x /subject' <subject
}

orphans_continue_and_die_with_their_command() {
    start finished 'sleep 1001 &'
    start running '(env -i sleep 1002 &); (setsid sh -c "sleep 1003 &" &); sleep 1004'
    eventually prints '1001 1002 1003 1004' sleepers
    save_and_resume
    save_and_resume
    prints '1001 1002 1003 1004' sleepers
    sk process signal box running KILL --tree
    eventually prints 1001 sleepers
}

deleted_and_watched_files_stay_in_use() {
    install_subject
    inside box 'mkfifo /tmp/go'
    start linked 'cd /dev/shm; exec 3>first 4</etc/passwd; ln first second; rm first /etc/passwd
        cat /tmp/go; head -c 4 <&4 >&3'
    start watcher '/subject watch /bin/busybox && touch /tmp/seen'
    eventually inside box 'test -e /tmp/ready -a ! -e /etc/passwd'
    save_and_resume
    save_and_resume
    inside box 'test ! -e /tmp/seen; : >/tmp/go; touch /bin/busybox'
    eventually prints 'second root' inside box 'ls /dev/shm; cat /dev/shm/second /tmp/seen'
}

unusual_mappings_are_restored() {
    local state
    install_subject
    inside box 'mkfifo /tmp/go'
    for state in memfd reserve; do
        start "$state" "/subject $state && touch /tmp/$state"
        eventually inside box 'rm /tmp/ready'
        save_and_resume
        inside box ': >/tmp/go'
        eventually inside box "test -e /tmp/$state"
    done
}

# keys TEXT COMMAND...: types into the terminal of the process `shell`, and waits until the command succeeds.
keys() {
    mkfifo keys
    "$BINARY" process attach box shell -i --keep-stdin-open <>keys >/dev/null &
    printf %b "$1" >keys
    eventually "${@:2}"
    kill -KILL $!
    rm keys
}

a_shell_keeps_its_job_control() {
    local script
    # The second shell does not lead its session.
    for script in 'exec sh' 'sh; true'; do
        start shell "$script" -it
        keys 'word=kept; sleep 1001\n' prints 1001 sleepers
        save_and_resume
        keys '\003' prints '' sleepers
        keys 'sleep 1002\n' prints 1002 sleepers
        save_and_resume
        keys '\003' prints '' sleepers
        keys 'echo $word | cat >/tmp/word\n' prints kept inside box 'grep . /tmp/word; rm /tmp/word'
        sk process signal box shell KILL --tree
        eventually refuses 'has exited' sk process signal box shell
    done
}

# is_refused REASON SCRIPT [FLAG...]: the script creates /tmp/ready, and its processes survive the attempt.
is_refused() {
    start refused "${@:2}"
    eventually inside box 'rm /tmp/ready'
    refuses "$1" sk suspend box
    prints SUSPENSION_FROZEN field suspension get box
    sk resume box
    sk process signal box refused KILL --tree
    eventually refuses 'has exited' sk process signal box refused
}

what_cannot_be_restored_is_refused() {
    local hold='touch /tmp/ready; exec sleep 1000'
    install_subject
    is_refused 'parent is in another session' '/subject adopt'
    is_refused 'belongs to a thread' '/subject thread'
    is_refused 'watches a file that was deleted' 'exec 3>/log; rm /log; exec /subject watch /proc/self/fd/3'
    is_refused 'symbolic link' 'ln -s nowhere /tmp/link; exec /subject watch /tmp/link itself'
    if [[ ! -e /sys/fs/cgroup/cgroup.controllers ]]; then
        is_refused 'is stopped' "sleep 1000 & kill -STOP \$!; until grep stopped /proc/\$!/status; do :; done; $hold"
    fi
    is_refused 'another hard link' "exec 3>/one; ln /one /two; rm /one; $hold"
    is_refused 'moved or replaced' "mkdir /dir; exec 3>/dir/file; rm -r /dir; touch /dir; $hold"
    is_refused 'moved or replaced' '/subject socket'
    is_refused 'with its terminal' 'exec sh -ic "sh -ic \"touch /tmp/ready; sleep 1000; true\"; true"' -it
    save_and_resume
}

an_attached_caller_learns_that_its_process_continues() {
    inside box 'mkfifo /tmp/go'
    start job 'echo begun; cat /tmp/go'
    sk process attach box job >attached 2>&1 &
    eventually grep begun attached
    save_and_resume
    wait $! && fail 'the attach succeeded'
    prints '*the process continues*' cat attached
    inside box 'echo ended >/tmp/go'
    prints 'begun ended' sk process attach box job
}

create box --save-memory --memory 128MiB --grace 0s
"$@"
terminate box
