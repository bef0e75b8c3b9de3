#!/bin/sh
# with-docker             runs Docker's daemon, and starts it again if it exits
# with-docker COMMAND...  does so in the background, and runs the command once Docker is ready
# with-docker --ready     is the readiness probe
set -uf

# These are in memory, so a restart or a fork does not inherit them.
lock=/dev/shm/.docker-lock
failed=/dev/shm/.docker-failed

is_ready() { [ -e "$failed" ] || curl -qfs -m 20 --noproxy '*' -o /dev/null --unix-socket /run/docker.sock http://docker/_ping; }

prepare() {
  # A disk keeps the process IDs and sockets of the previous start.
  rm -rf /run/docker /run/docker.pid /run/docker.sock /run/containerd
  # If Docker has to enable forwarding, it drops the packets of other bridges, such as podman's.
  echo 1 >/proc/sys/net/ipv4/ip_forward
  # For `docker run --init`. runc 1.1 cannot bind that program from the root file system if its flag nodev is locked.
  init=$(command -v docker-init) && mkdir -p /dev/.docker && mount -t tmpfs -o mode=755 tmpfs /dev/.docker &&
    cp "$init" /dev/.docker && PATH=/dev/.docker:$PATH
}

supervise() {
  [ "$(id -u)" = 0 ] || exec sudo -n --preserve-env --set-home "$0"
  exec 9>"$lock"
  flock --nonblock 9 || { echo "Docker is already running" >&2 && exit; }
  prepare
  [ -d /var/lib/docker/containers ] && has_run=true || has_run=false
  # The daemon stops its containers before it exits.
  trap 'kill "$!" 2>/dev/null; wait; exit 0' TERM INT
  failures=0
  while :; do
    # shellcheck disable=SC2086 # Each word is a flag.
    setsid dockerd ${DOCKER_OPTS:-} 9>&- &
    wait "$!"
    # It exits with 1 if it cannot start, which on a busy host may be a timeout.
    if [ $? != 1 ]; then
      has_run=true failures=0
    elif [ $((failures += 1)) -ge 3 ]; then
      "$has_run" || exit 1
      # A sandbox with data becomes ready anyway, so that its user can repair it.
      touch "$failed"
      sleep 5 &
      wait
    fi
    sleep 1
  done
}

# The build of a derived template runs the start and ready commands without nesting, and so without CAP_SYS_ADMIN.
if [ $((0x$(sed -n 's/^CapBnd:\s*//p' /proc/self/status) >> 21 & 1)) = 0 ]; then
  echo "Docker is not started, because this is a build or a sandbox without --nesting" >&2
  [ $# = 0 ] || [ "$1" = --ready ] || exec "$@"
elif [ $# = 0 ]; then
  supervise
elif [ "$1" = --ready ]; then
  is_ready
else
  log=/tmp/docker-$(id -u).log
  is_ready || "$0" >>"$log" 2>&1 &
  until is_ready; do
    [ -d "/proc/$!" ] || { tail -n 20 "$log" >&2 && exit 1; }
    sleep 0.2
  done
  exec "$@"
fi
