#!/bin/sh
# with-docker                   runs Docker's daemon, and starts it again if it exits
# with-docker COMMAND...        does so in the background, and runs the command once Docker is ready
# with-docker --ready           is the readiness probe
# with-docker --service ACTION  is `service docker ACTION`
set -uf

# These are in memory, so a restart or a fork does not inherit them.
lock=/dev/shm/.docker-lock
failed=/dev/shm/.docker-failed
# While this exists, the daemon is not started again.
stopped=/dev/shm/.docker-stopped
# The daemon's process ID. Unlike its own file, this is written before it starts.
started=/dev/shm/.docker-pid

log=/tmp/docker-$(id -u).log
# The polls of a start or a stop, which take at least two minutes.
polls=600

fail() {
  echo "$1" >&2
  exit 1
}

pause() {
  [ $((polls -= 1)) -gt 0 ] || fail "Docker has not $1 in time; see \`sandkeeper logs\`"
  sleep 0.2
}

responds() { curl -qfs -m 20 --noproxy '*' -o /dev/null --unix-socket /run/docker.sock http://docker/_ping; }
is_ready() { [ -e "$failed" ] || responds; }
is_supervised() { [ -e "$lock" ] && ! flock --nonblock 7 7<"$lock"; }

# Whether a process is the daemon, or the shell that becomes it.
is_daemon() { grep -Eqs '^[0-9]+ \((dockerd|sh)\) [^Z]' "/proc/${1:-0}/stat"; }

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
  rm -f "$stopped"
  exec 9>"$lock"
  # is_supervised may hold the lock for a moment.
  flock --timeout 1 9 || { echo "Docker is already running" >&2 && exit; }
  prepare
  [ -d /var/lib/docker/containers ] && has_run=true || has_run=false
  # The daemon stops its containers before it exits.
  trap 'kill "$!" 2>/dev/null; wait; exit 0' TERM INT
  failures=0
  while :; do
    # In this order, a stop either finds the process or prevents its start.
    # shellcheck disable=SC2016,SC2086 # Each word is a flag.
    setsid sh -c 'echo $$ >"$0"; [ ! -e "$1" ] || exit 0; shift; exec dockerd "$@"' "$started" "$stopped" ${DOCKER_OPTS:-} 9>&- &
    wait "$!"
    code=$?
    rm -f "$started"
    while [ -e "$stopped" ]; do
      code=0
      sleep 0.5 &
      wait
    done
    # It exits with 1 if it cannot start, which on a busy host may be a timeout.
    if [ $code != 1 ]; then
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

# start TEST: has the daemon supervised, and waits until the test succeeds.
start() {
  ! "$1" || return 0
  setsid "$0" </dev/null >>"$log" 2>&1 &
  until "$1"; do
    [ -d "/proc/$!" ] || is_supervised || fail "$(tail -n 20 "$log")"
    [ "$1" = is_ready ] || [ ! -e "$failed" ] || fail "Docker cannot start; see \`sandkeeper logs\`, or run dockerd to see why"
    pause started
  done
}

stop() {
  touch "$stopped"
  # A user may have started a daemon too.
  for file in "$started" /run/docker.pid; do
    pid=$(cat "$file" 2>/dev/null)
    ! is_daemon "$pid" || kill "$pid"
    while is_daemon "$pid"; do pause stopped; done
  done
}

# The package's own script knows only a daemon that it has started itself.
service() {
  case $1 in
  status)
    # Not every user may use the socket.
    if is_daemon "$(cat /run/docker.pid 2>/dev/null)" && { [ ! -w /run/docker.sock ] || responds; }; then
      echo "Docker is running."
    else
      echo "Docker is not running."
      exit 3
    fi
    ;;
  start | stop | restart | force-reload)
    [ "$(id -u)" = 0 ] || fail "only root can $1 Docker; use sudo"
    [ "$1" = start ] || { stop && echo "Docker is stopped."; }
    [ "$1" != stop ] || return 0
    can_nest || exit 1
    # `service` has cleared the environment.
    DOCKER_OPTS=$(sed -zn 's/^DOCKER_OPTS=//p' /proc/1/environ | tr -d '\0')
    export DOCKER_OPTS
    rm -f "$failed"
    start responds
    echo "Docker is running."
    ;;
  *) fail "Usage: service docker {start|stop|restart|status}" ;;
  esac
}

# The build of a derived template runs the start and ready commands without nesting, and so without CAP_SYS_ADMIN.
can_nest() {
  [ $((0x$(sed -n 's/^CapBnd:\s*//p' /proc/self/status) >> 21 & 1)) = 0 ] || return 0
  echo "Docker is not started, because this is a build or a sandbox without --nesting" >&2
  return 1
}

if [ "${1:-}" = --service ]; then
  service "${2:-}"
elif ! can_nest; then
  [ $# = 0 ] || [ "$1" = --ready ] || exec "$@"
elif [ $# = 0 ]; then
  supervise
elif [ "$1" = --ready ]; then
  is_ready
else
  start is_ready
  exec "$@"
fi
