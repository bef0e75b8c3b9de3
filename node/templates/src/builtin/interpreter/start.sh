#!/bin/sh
# Runs the server, and starts it again if it ends. Cells run as root where the sandbox allows sudo, as they do on E2B.
if [ "$(id -u)" != 0 ] && sudo -n true; then
  exec sudo -n --preserve-env --set-home env PATH="$PATH" "$0"
fi
cd "${0%/*}/.." || exit
while :; do
  python3 -m interpreter
  sleep 1
done
