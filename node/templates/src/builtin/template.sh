#!/bin/sh
# Runs the steps of a template's build, and its start and ready commands.
# DIR is "~" for the user's home, or "." for the working directory.
set -u
image_path=$PATH
PATH=/usr/bin:/bin:$PATH

# The exit code of the start command. It is in memory, so a restart or a fork does not inherit it.
exited=/dev/shm/.start-command-exited
# The SDKs send this ready command for a Dockerfile's CMD, whose readiness they cannot know.
default_seconds=20
default_ready="sleep $default_seconds"

fail() {
  echo "$1" >&2
  exit "${2:-1}"
}

add_user() { # NAME
  cut -d: -f1 /etc/passwd | grep -qxF "$1" && return
  set -e
  id=1000
  while cut -d: -f3 /etc/passwd /etc/group | grep -qx "$id"; do id=$((id + 1)); done
  grep -q "^$1:" /etc/group || echo "$1:x:$id:" >>/etc/group
  group=$(grep "^$1:" /etc/group | cut -d: -f3)
  echo "$1:x:$id:$group::/home/$1:/bin/bash" >>/etc/passwd
  [ ! -f /etc/shadow ] || echo "$1:*:::::::" >>/etc/shadow
  if [ ! -d "/home/$1" ]; then
    mkdir -p "/home/$1"
    [ ! -d /etc/skel ] || cp -R /etc/skel/. "/home/$1"
  fi
  chown -R "$id:$group" "/home/$1"
}

make_dir() { # USER[:GROUP] PATH: the user owns only the directories that are new.
  [ -d "$2" ] && return
  make_dir "$1" "$(dirname -- "$2")" || return
  case $1 in
  *:*) owner=$1 ;;
  *) owner=$1:$(id -g "$1" 2>/dev/null || echo 0) ;;
  esac
  [ -d "$2" ] || { mkdir -- "$2" && chown -- "$owner" "$2"; }
}

run() { # DIR COMMAND
  [ "$1" = . ] || cd 2>/dev/null || :
  USER=$(id -un 2>/dev/null)
  export USER PATH="$image_path"
  exec /bin/bash -l -c -- "$2"
}

start() { # DIR COMMAND
  {
    (run "$@")
    echo $? >"$exited"
  } &
}

# Counts the listening TCP sockets and the unconnected UDP sockets, except the supervisor's 127.0.0.1:49983.
listeners() { # [PORT in hexadecimal]
  cat /proc/net/tcp /proc/net/tcp6 /proc/net/udp /proc/net/udp6 2>/dev/null | grep -v ' 0100007F:C33F ' |
    grep -cE ":${1:-....} 0+:0000 0[A7] "
}

# Waits until the start command has come as far as it did in the build.
catch_up() {
  read -r sockets code <"${0%/*}/started"
  tenths=$((default_seconds * 10))
  until [ "$(listeners)" -ge "$sockets" ] && { [ -z "$code" ] || [ -s "$exited" ]; }; do
    [ $((tenths -= 1)) -gt 0 ] || break
    sleep 0.1
  done
}

ready() { # DIR COMMAND
  # The SDKs' wait_for_port needs ss, which the image may lack.
  # shellcheck disable=SC2016
  port=${2#'[ -n "$(ss -Htuln sport = :'}
  port=${port%')" ]'}
  case $port in
  "$2" | '' | *[!0-9]*) run "$@" ;;
  *) listeners "$(printf %04X "$port")" >/dev/null ;;
  esac
}

# Fails unless the template becomes ready. Records the state for catch_up.
verify() { # DIR START READY
  before=$(listeners)
  deadline=$(($(date +%s) + 600))
  start "$1" "$2"
  shown=
  while :; do
    output=$(ready "$1" "$3" 2>&1)
    status=$?
    [ "$output" = "$shown" ] || printf '%s\n' "$output"
    shown=$output
    code=$(cat "$exited" 2>/dev/null)
    [ "${code:-0}" = 0 ] || fail "the start command failed with exit code $code" "$code"
    [ "$status" != 0 ] || break
    [ "$(date +%s)" -lt "$deadline" ] || fail "the ready command did not succeed within 10 minutes" "$status"
    sleep 0.5
  done
  echo "$(($(listeners) - before)) $code" >/tmp/.started
}

action=$1
shift
case $action in
add-user) add_user "$@" ;;
make-dir) make_dir "$@" ;;
run) run "$@" ;;
verify) verify "$@" ;;
ready) if [ "$2" = "$default_ready" ]; then catch_up; else ready "$@"; fi ;;
start)
  start "$@"
  # The sandbox outlives the command. New arguments keep `pkill -f COMMAND` from matching its main process.
  PATH=$image_path exec "$0" idle
  ;;
idle) while :; do sleep 86400; done ;;
*) fail "unknown action $action" ;;
esac
