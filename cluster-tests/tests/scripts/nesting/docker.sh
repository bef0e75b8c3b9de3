#!/bin/bash
# The template docker on the image of fixtures/debian/docker-root.sh, in the network of fixtures/egress/serve.sh.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

registry=api.test:5000
tools=$registry/library/tools
reached='hello from 198.51.100.2'

install_template() {
    # The layer is hashed at each step of its way, which is slow in a debug build.
    tar -xf debian.tar --exclude layer.tar
    tar -xOf debian.tar layer.tar | zstd -qo layer.tar
    tar --remove-files -cf debian.tar manifest.json config.json layer.tar
    # The image has all packages, so apt needs no source.
    sk template install docker --base-image ./debian.tar --build-arg PACKAGES=sudo \
        --build-arg 'APT_MIRROR=deb [trusted=yes target-=Packages] file:/ ./' \
        --build-arg "DOCKER_OPTS=--registry-mirror https://$registry"
    rm debian.tar
    # The image does not trust the registry's authority, so Docker reaches it only if it trusts the proxy's.
    sk template update docker --egress-allow $registry,pypi.test --egress-header "$registry=X-Key: 1"
}

push_tools() {
    sk run --template docker -- sh -ec 'cd; mkdir -p image/bin image/tmp; cd image
        cp -L --parents /bin/busybox /bin/redis-server /bin/redis-cli . && ldd bin/redis-* | grep -o "\s/\S*" | sort -u | xargs cp -L --parents -t .
        for name in $(busybox --list | grep -vx busybox); do ln -s busybox bin/$name; done
        tar -c . | docker import - $0; docker push -q $0' $tools
}

runs_a_container() {
    prints "user overlay2 $reached" sk run --template docker "$@" -- sh -ec \
        'id -un; sudo docker info -f {{.Driver}}; docker run --rm tools wget -qO- http://pypi.test'
}

# preview PATH: a page of the sandbox box.
preview() { curl -fsS -m 20 -H "Host: 8000-$(field sandbox_id get box).$gateway" "http://$gateway/$1"; }

compose_serves_a_preview() {
    sk create box --template docker --disk 768MiB --public-port 8000 --grace 1m
    sk cp "${0%/*}/app" box:/home/user/app
    inside box 'cd ~/app; docker compose up --build --wait'
    eventually prints "$reached" preview ''
    prints 1 preview 'cgi-bin/count?1'
}

uses_at_least() { (($(field used_bytes stats "$1") >= $2)); }

storage_counts_as_disk_use() {
    prints overlay2 inside "$1" 'docker info -f {{.Driver}}'
    refuses '' uses_at_least "$1" $((200 << 20))
    inside "$1" 'docker run --name large tools dd if=/dev/zero of=/large bs=1M count=200 conv=fsync'
    eventually uses_at_least "$1" $((200 << 20))
    inside "$1" 'docker rm large'
}

other_programs_work() {
    prints "overlay $reached" inside small "sudo podman info -f {{.Store.GraphDriverName}}
        sudo podman run --rm $tools wget -qO- http://pypi.test"
    prints 2 inside small 'bwrap --unshare-all --ro-bind / / --proc /proc --dev /dev sh -c "echo \$\$"'
    prints 'fuse* note' inside small 'cd; mkdir from to; touch from/note; bindfs --no-allow-other from to; stat -fc %T to; ls to'
}

docker_copies_beside_a_read_only_mount() {
    prints copied inside small 'cd; echo copied >note; docker run -d --name reader -v ~/from:/from:ro tools sleep 600 >/dev/null
        docker cp -q note reader:/; docker exec reader cat /note; docker rm -f reader >/dev/null'
}

privileged() { sk exec small -- docker run --rm --privileged "$@"; }

a_privileged_container_stays_inside() {
    prints 137 privileged tools sh -c 'dd if=/dev/zero of=/dev/null bs=2000M count=1; echo $?'
    # The inner shell exits when it cannot fork.
    prints '@(3[5-9]|40)??' privileged tools sh -c \
        '(for n in $(seq 4200); do sleep 600 & echo $n >/count; done); read n </count; echo $n'
    prints "$reached" privileged --network host tools wget -qO- http://pypi.test
    refuses 'bad address' privileged --network host tools wget -qO- http://forbidden.test
    refuses refused privileged tools nc -w 10 198.51.100.3 22

    touch marker-of-host
    inside box 'sudo touch /marker-of-neighbour /var/lib/docker/marker-of-neighbour'
    inside small 'sudo touch /marker-of-sandbox'
    prints /outer/marker-of-sandbox privileged -v /:/outer tools sh -c \
        'find /dev /outer \( -name proc -o -name sys -o -name merged \) -prune -o \( -name "marker-of-*" -o -type b -o -name kmsg \) -print; true'
    prints '*dockerd*' privileged --pid host tools ps
    prints '!(*redis-server*|*docker-registry*)' privileged --pid host tools ps
}

the_daemon_is_restarted() {
    inside small 'sudo kill -9 $(cat /run/docker.pid)'
    eventually inside small 'docker run --rm tools true'
}

# service_is SANDBOX CODE: `service docker status` exits with this code for every user, and Docker agrees.
service_is() {
    prints "$2 $2 $2 $(($2 > 0))" inside "$1" 'for name in root user nobody; do
            sudo -u $name /usr/sbin/service docker status >/dev/null && echo 0 || echo $?
        done
        docker ps >/dev/null 2>&1 && echo 0 || echo 1'
}

the_service_command_controls_the_daemon() {
    local first
    sk create managed --template docker
    first=$(inside managed 'cat /run/docker.pid')
    service_is managed 0
    prints "Docker is running. $first" inside managed 'sudo service docker start; cat /run/docker.pid'
    refuses 'only root' inside managed '/usr/sbin/service docker stop'
    refuses Usage inside managed 'sudo service docker wrong'

    # A daemon that exits by itself is back after 1 s.
    inside managed 'sudo service docker stop; sudo service docker stop; sleep 3'
    service_is managed 3
    inside managed 'sudo service docker start'
    service_is managed 0

    inside managed 'echo wrong | sudo tee /etc/docker/daemon.json'
    refuses 'cannot start' inside managed 'sudo service docker restart'
    service_is managed 3
    prints '*\[a=b\]' inside managed 'echo "{\"labels\": [\"a=b\"]}" | sudo tee /etc/docker/daemon.json >/dev/null
        sudo service docker restart; docker info -f {{.Labels}}'
    sk terminate managed --wait

    # Here nothing has started the daemon.
    sk create idle --template docker -e DOCKER_OPTS=--label=c=d --ready-command true -- sleep 600
    service_is idle 3
    prints '*\[c=d\]' inside idle 'sudo service docker start; docker info -f {{.Labels}}'
    service_is idle 0
    sk terminate idle --wait
}

commands_and_flags_apply() {
    sk create own --template docker -- with-docker sh -c 'docker info -f {{.Driver}}; exec sleep 600'
    eventually prints overlay2 sk logs own
    sk terminate own --wait
    refuses 'code 1' sk create wrong --template docker -e DOCKER_OPTS=--wrong
    refuses 'unknown flag: --wrong' sk run --template docker -e DOCKER_OPTS=--wrong --ready-command true
}

restart_box() {
    sk stop box --wait
    sk start box
    sk wait box --for running
}

a_disk_keeps_containers_and_volumes() {
    restart_box
    eventually prints 3 preview 'cgi-bin/count?0'

    # A sandbox with a broken configuration starts, so that its user can repair it.
    inside box 'echo wrong | sudo tee /etc/docker/daemon.json'
    restart_box
    # A crash leaves such files, and their IDs may belong to other processes after the next start.
    inside box 'sudo mkdir -p /run/docker/containerd; printf 1 | sudo tee /run/docker.pid /run/docker/containerd/containerd.pid
        sudo rm /etc/docker/daemon.json'
    restart_box
    eventually prints 3 preview 'cgi-bin/count?0'
}

a_fork_has_images_containers_and_volumes() {
    sk create source --template docker
    inside source 'docker run --name first -v notes:/notes tools sh -ec "echo kept >/notes/note; mkdir -p /dir/old"
        docker run --name second $(docker commit first) sh -ec "rm -r /bin/vi /dir; mkdir -p /dir/new"
        docker commit second changed'
    sk fork source copy --wait
    prints 'kept new second first' inside copy 'docker run --rm -v notes:/notes changed \
        sh -ec "test ! -e /bin/vi; cat /notes/note; ls /dir"; docker ps -a --format {{.Names}}'
    sk terminate source copy --wait
}

before_the_restart() {
    gateway=$1
    push_tools
    runs_a_container --runtime-class real-runc
    commands_and_flags_apply
    the_service_command_controls_the_daemon
    a_fork_has_images_containers_and_volumes
    compose_serves_a_preview
    storage_counts_as_disk_use box
    sk create small --template docker --memory 1536MiB
    storage_counts_as_disk_use small
    a_privileged_container_stays_inside
    other_programs_work
    docker_copies_beside_a_read_only_mount
    the_daemon_is_restarted
    inside small 'docker run -d --privileged tools sleep 600; docker pause $(docker run -d tools sleep 600)'
    sk suspend box
    sk resume box
    prints 2 preview 'cgi-bin/count?1'
}

after_the_restart() {
    gateway=$1
    prints 3 preview 'cgi-bin/count?1'
    terminate_without_a_trace small
    a_disk_keeps_containers_and_volumes
    terminate_without_a_trace box
}

"$@"
