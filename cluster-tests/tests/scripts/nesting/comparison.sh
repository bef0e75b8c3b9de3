#!/bin/bash
# Does the same to a container of Docker and to a sandbox with --keep-files. Docker runs in the sandbox host.
# shellcheck disable=SC2016 # The container's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# It exits once /tmp/exit exists.
main='trap exit TERM; until rm /tmp/exit 2>/dev/null; do sleep 0.1; done'

docker() { sk exec host -- docker "$@"; }

docker_create() { docker run -d --name "$1" "$2" sh -c "$main"; }
docker_exec() { docker exec "$1" sh -ec "$2"; }
docker_wait() { docker wait "$1"; }
docker_copy_out() { docker cp "$1:$2" - | tar -x -C "$3"; }
docker_start() { docker start "$1"; }
docker_restart() { docker restart "$1"; }
docker_fork() { docker commit "$1" "$2" && docker_create "$2" "$2"; }

sandkeeper_create() { sk create "$1" --image "$2" --mode strong --keep-files -- sh -c "$main"; }
sandkeeper_exec() { sk exec "$1" -- sh -ec "$2"; }
sandkeeper_wait() { sk wait "$1" --for failed; }
sandkeeper_copy_out() { sk cp "$1:$2" "$3"; }
sandkeeper_start() { sk start "$1" --wait; }
sandkeeper_restart() { sk stop "$1" --wait && sk start "$1" --wait; }
sandkeeper_fork() { sk fork "$1" "$2" --wait; }

# note ENGINE CONTAINER: appends its tree to the engine's transcript.
note() {
    "$1_exec" "$2" 'for top in /work /bin /lib*; do [ -e $top ] || continue
        find $top -type d -exec stat -c "%n %a %u:%g" {} +
        find $top ! -type d -exec stat -c "%N %F %a %u:%g %s" {} +
        find $top -type f -exec md5sum {} +; done | sort; stat -c "%h %Y" /work/*/file' >>"$1.transcript"
}

first_half() {
    local engine=$1
    "${engine}_create" box tools
    "${engine}_exec" box 'mkdir -p /work/src/deep; cd /work; echo one >src/file; touch -t 200102030405 src/file
        ln src/file hard; ln -s src/deep soft; mkfifo pipe; echo secret >src/deep/own; chown 1234:5678 src/deep/own
        chmod 4750 src/deep/own; rm /bin/vi; mv /bin/redis-cli /bin/cli; mv src lib'
    note "$engine" box
    "${engine}_exec" box 'touch /tmp/exit' || true
    "${engine}_wait" box
    mkdir "$engine"
    "${engine}_copy_out" box /work/lib "$engine"
    (cd "$engine" && find . -type f -exec md5sum {} + | sort) >>"$engine.transcript"
    "${engine}_start" box
    note "$engine" box
    "${engine}_exec" box 'cd /work; mv lib app; echo two >app/deep/second'
    "${engine}_restart" box
    "${engine}_exec" box 'cd /work; rm soft; echo three >app/deep/third'
    note "$engine" box
}

second_half() {
    local engine=$1
    "${engine}_start" box
    note "$engine" box
    "${engine}_fork" box copy
    note "$engine" copy
    "${engine}_exec" copy 'cd /work; mv app/deep app/deeper; rm pipe; echo four >/bin/vi'
    "${engine}_fork" copy second
    note "$engine" second
    note "$engine" box
}

before_the_reboot() {
    sk create host --template docker --keep-files
    docker pull -q tools
    docker save tools >tools.tar
    sk image import tools.tar --name tools
    first_half docker
    first_half sandkeeper
}

after_the_reboot() {
    sk wait host --for failed
    sk wait box --for failed
    sk start host --wait
    second_half docker
    second_half sandkeeper
    grep -q /work/app/deeper/third docker.transcript
    diff docker.transcript sandkeeper.transcript
    for name in host box copy second; do sk terminate $name --wait; done
}

"$@"
