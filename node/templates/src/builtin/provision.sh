#!/bin/sh
# Gives an image the user, directories and tools that E2B's SDKs expect. It runs as root, and can be repeated.
set -eu
PATH=$PATH:/usr/sbin:/usr/bin:/sbin:/bin

has() { command -v "$1" >/dev/null; }

# Bounds the first contact with a package mirror, which a build without egress cannot reach.
briefly() {
  if has timeout; then timeout 30 "$@"; else "$@"; fi
}

install_packages() {
  if has apt-get; then
    briefly apt-get -qq -o Acquire::Retries=0 -o Acquire::http::Timeout=5 -o APT::Update::Error-Mode=any update &&
      DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends "$@" && apt-get clean
  elif has apk; then
    briefly apk -q update && apk -q add "$@"
  elif has dnf; then
    briefly dnf -q makecache && dnf -qy install "$@"
  else
    return 1
  fi
}

iproute=iproute2
! has dnf || iproute=iproute
missing=
for tool in bash sudo curl git jq pgrep:procps "ss:$iproute"; do
  has "${tool%:*}" || missing="$missing ${tool#*:}"
done
# shellcheck disable=SC2086
if [ -n "$missing" ] && ! install_packages ca-certificates $missing >/dev/null; then
  echo "warning: cannot install$missing; that needs apt-get, apk or dnf, and egress to a package mirror"
fi

# The SDKs run every command with /bin/bash.
if [ ! -e /bin/bash ]; then
  if has bash; then
    ln -s "$(command -v bash)" /bin/bash
  else
    echo "warning: the image has no bash, so commands run in /bin/sh"
    printf '#!/bin/sh\nexec /bin/sh "$@"\n' >/bin/bash
    chmod 755 /bin/bash
  fi
fi

mkdir -p /etc/sudoers.d /etc/profile.d /usr/local/bin /code /root /tmp
chmod 1777 /tmp
grep -qs '^root:' /etc/passwd || echo 'root:x:0:0::/root:/bin/bash' >>/etc/passwd
grep -qs '^root:' /etc/group || echo 'root:x:0:' >>/etc/group
"${0%/*}/template" add-user user
printf 'Defaults !fqdn\nuser ALL=(ALL:ALL) NOPASSWD: ALL\n' >/etc/sudoers.d/user
chmod 440 /etc/sudoers.d/user

# Only directories change, because a changed file would be copied into this layer.
chmod 777 /code /usr/local /usr/local/bin
! has find || find /usr/local -type d ! -perm -777 -exec chmod a+rwx {} +

# Commands run in login shells, where /etc/profile replaces the image's PATH before it reads /etc/profile.d.
# shellcheck disable=SC2016
if [ -f /etc/profile ] && ! grep -q '^inherited_path=' /etc/profile; then
  profile=$(cat /etc/profile)
  printf 'inherited_path=$PATH\n%s\n' "$profile" >/etc/profile
  printf 'PATH=${inherited_path:-$PATH}\nunset inherited_path\n' >/etc/profile.d/00-inherited-path.sh
fi
