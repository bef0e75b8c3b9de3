#!/bin/bash
# The account of a sandbox's user: its home, its search path, and the processes that start with it.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# Builds the images `account` and `account:2`, whose profile replaces PATH as Debian's does.
images() {
    mkdir -p context
    cat >context/profile <<'EOF'
export PATH=/usr/games:/bin
for script in /etc/profile.d/*.sh; do [ ! -r "$script" ] || . "$script"; done
EOF
    cat >context/Dockerfile <<EOF
FROM $image
COPY profile /etc/profile
RUN echo dev:x:1234:1234::/home/dev:/bin/sh >>/etc/passwd && mkdir -p /etc/skel /home/dev/.local/bin /home/dev/large \\
    && echo skeleton | tee /etc/skel/.rc >/etc/skel/.logout && cd /home/dev && echo image >.rc && ln -s .rc link \\
    && echo 'echo works' >.local/bin/tool && chmod 750 .local/bin/tool && head -c 20000000 /dev/zero >large/file \\
    && chown -hR 1234:1234 . && touch roots
ENV PATH=/home/dev/.local/bin:/bin
USER dev
EOF
    sk image build -t account context
    printf 'USER root\nRUN touch /second /home/dev/second\nUSER dev\n' >>context/Dockerfile
    sk image build -t account:2 context
}

restart() { sk stop "$@" --wait && sk start "$1" --wait; }

# shellcheck disable=SC2016
a_new_home_is_the_users() {
    sk create box --mode strong --image account --home-size 16MiB --grace 0s -- sh -c 'echo ~dev >~/main; exec sleep 600'
    eventually inside box 'test -s ~dev/main'
    prints '/home/agent image skeleton .rc' inside box 'cat ~/main ~/.rc ~/.logout; readlink ~/link'
    prints '1234 750 0 644 1234 644' inside box 'stat -c "%u %a" ~/.local/bin/tool ~/roots ~/.logout'
    prints '*not copied* large' inside box 'test ! -e ~/large; cat ~/sandkeeper-not-copied.txt'
    prints 'works /home/dev/.local/bin:/bin:/home/agent/.local/bin:/usr/games' inside box 'sh -lc "tool; echo \$PATH"'
    inside box 'rm ~/.rc ~/.logout; echo key >~dev/key'
    restart box
    prints key inside box 'test ! -e ~/.rc; test ! -e ~/.logout; cat ~dev/key'
    terminate box

    image=account create fixed --home-size 64MiB --read-only
    prints '/home/agent 20000000 works' inside fixed 'echo ~dev; wc -c <~/large/file; sh -lc tool'
    terminate fixed
    image=account create own --home-size 64MiB --env HOME=/home/dev
    prints /home/dev inside own 'echo ~dev'
    terminate own
    sk create first --mode strong --image account --home-size 64MiB --no-init --grace 0s -- sleep 600
    prints '/home/agent image' inside first 'echo ~dev; cat ~/.rc'
    terminate first
}

# shellcheck disable=SC2016
a_home_stays_its_users() {
    printf 'FROM account\nUSER root\nRUN sed -i s/1234/1235/g /etc/passwd\nUSER dev\n' >context/Dockerfile
    sk image build -t account:other context
    sk volume create cache --size 16MiB
    image=account create box --home-size 64MiB --volume cache:/home/agent/.cache/tools/pip
    inside box 'mkdir ~/.cache/editor ~/.cache/tools/npm; mkdir -m 700 ~/.ssh; echo key >~/.ssh/id'
    sk update box --image account:other --wait
    prints '1235 key 1235:1235 0:0' inside box 'id -u; cat ~/.ssh/id; stat -c %u:%g ~/.ssh/id ~/roots'
    terminate box
}

a_disk_keeps_its_other_users() {
    image=account create box --home-size 64MiB --disk 64MiB
    sk exec box --user root -- sh -c 'echo new:x:77:77::/new:/bin/sh >>/etc/passwd; sed -i s,/home/agent,/old, /etc/passwd'
    restart box
    prints '/home/agent /new' inside box 'echo ~dev ~new'
    terminate box
}

# starts COUNT: waits until the process `server` has started that often, and runs.
starts() {
    eventually inside box "test \$(wc -l <~/starts) = $1"
    prints '1234 true' query '.processes[] | select(.name == "server" and .exit_code == null) | .uid, .autostart' process list box
}

a_process_starts_with_its_sandbox() {
    image=account create plain
    refuses --home sk exec plain --detach --name server --autostart -- true
    terminate plain

    image=account create box --home-size 16MiB --env GREETING=hello
    # shellcheck disable=SC2016
    sk exec box --detach --name server --autostart --env MARK=! -- sh -c 'echo $GREETING$MARK >>~/starts; exec sleep 600'
    sk exec box --detach --name once -- sleep 600
    starts 1
    restart box --keep-files
    starts 2
    sk agents drain "$(agent_of box)"
    starts 3
    sk update box --image account:2 --discard-files --wait
    starts 4
    prints 'hello! hello! hello! hello!' inside box 'test -e /second; test ! -e ~/second; cat ~/starts'
    prints server query '.processes[].name' process list box
    sk process kill box server
    restart box
    prints '' inside box 'ls ~/.sandkeeper-autostart'
    prints 0 query '.processes // [] | length' process list box
    terminate box
}

# serve NAME: starts a process that writes to the home after SIGTERM. The next function checks what it has written.
# shellcheck disable=SC2016
serve() {
    inside "$1" 'rm -f ~/ready ~/ended'
    sk exec "$1" --detach --name db -- sh -c 'trap "sleep 1; echo clean >~/ended; exit" TERM; touch ~/ready; while :; do sleep .1; done'
    eventually inside "$1" 'test -e ~/ready'
}

# The grace period exceeds the time limit of the commands, so nothing may wait for all of it.
a_stop_is_a_shutdown() {
    local name
    sk create box --mode strong --image account --home-size 64MiB --grace 1h -- :pause
    sk create first --mode strong --image account --home-size 64MiB --grace 1h --no-init -- sleep 600
    for name in box first; do
        serve $name
        restart $name
        prints clean inside $name 'cat ~/ended'
    done
    serve box
    sk suspend box
    restart box
    prints clean inside box 'cat ~/ended'

    sk exec box --detach --name deaf -- sh -c 'trap "" TERM; touch ~/deaf; exec sleep 600'
    eventually inside box 'test -e ~/deaf'
    restart box --grace 1s
    sk exec box --detach --name deaf -- sh -c 'trap "" TERM; rm ~/deaf; exec sleep 600'
    eventually inside box 'test ! -e ~/deaf'
    sk terminate box first --wait
}

"$@"
