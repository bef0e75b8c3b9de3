#!/bin/bash
# Usage: engines.sh STEP...
# Runs as root in a sandbox whose image is the root of docker-root.sh. Every engine has its default settings.
set -Eeuo pipefail
trap 'echo "error: line $LINENO: $BASH_COMMAND"; tail /tmp/*.log' ERR

web_image() {
    mkdir -p /tmp/web
    cp /bin/busybox /tmp/web/
    echo hello >/tmp/web/index.html
    tar -C /tmp/web -c .
}

serves() { [[ $(curl -sS --max-time 60 --retry 30 --retry-delay 1 --retry-all-errors "http://127.0.0.1:$1") == hello ]]; }

start() { # DAEMON MESSAGE
    setsid "$1" </dev/null >"/tmp/$1.log" 2>&1 &
    until grep -qs "$2" "/tmp/$1.log"; do
        kill -0 $!
        sleep 1
    done
}

# Leaves a container that serves "hello" on the port 8080.
step_docker() {
    # dockerd would start containerd too, but gives it only 15 s, which an emulated CPU can miss.
    start containerd 'successfully booted'
    start dockerd 'API listen on'
    [[ $(curl -sS --unix-socket /run/docker.sock http://localhost/info) == *'"Driver":"overlay'* ]]
    web_image | docker import - localhost/web
    docker run --detach --name web --pull never --memory 32m --cpus 0.5 --publish 8080:80 localhost/web /busybox httpd -f
    serves 8080
    [[ $(docker exec web /busybox cat /sys/fs/cgroup/{memory,cpu}.max | xargs) == '33554432 50000 100000' ]]
}

# One service reaches another by its name.
step_compose() {
    cat >/tmp/compose.yaml <<END
services:
  server: { image: localhost/web, pull_policy: never, command: /busybox httpd -f }
  client: { image: localhost/web, pull_policy: never, command: "/busybox wget -qO- http://server", depends_on: [server] }
END
    [[ $(docker compose --file /tmp/compose.yaml run -T client </dev/null) == hello ]]
}

step_podman() {
    web_image | podman import --quiet - localhost/web
    podman run --detach --pull never --memory 32m --publish 8081:80 localhost/web /busybox httpd -f
    serves 8081
    grep -q '^overlay /var/lib/containers/' /proc/mounts
}

step_fuse() {
    bindfs /etc /mnt
    cmp /etc/passwd /mnt/passwd
}

for step; do
    "step_$step"
done
