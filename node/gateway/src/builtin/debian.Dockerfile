ARG BASE_IMAGE=debian:13-slim
FROM $BASE_IMAGE
USER 0:0

# The URL of a mirror, or a whole line for sources.list.
ARG APT_MIRROR
# @PACKAGES@
RUN <<'END'
set -e
fail() { echo "$1" >&2; exit 1; }
command -v apt-get >/dev/null || fail "the base image has no apt-get; choose one that is based on Debian or Ubuntu"
if [ -n "$APT_MIRROR" ]; then
  rm -f /etc/apt/sources.list.d/*
  case $APT_MIRROR in
  "deb "*) echo "$APT_MIRROR" ;;
  *) . /etc/os-release && echo "deb $APT_MIRROR $VERSION_CODENAME main${UBUNTU_CODENAME:+ universe}" ;;
  esac >/etc/apt/sources.list
fi
apt-get -q -o Acquire::Retries=1 -o Acquire::http::Timeout=10 -o APT::Update::Error-Mode=any update ||
  fail "cannot read the package lists; give sandboxes egress (--network-nat), or pass --build-arg APT_MIRROR=URL"
DEBIAN_FRONTEND=noninteractive apt-get -qy install --no-install-recommends $PACKAGES
apt-get clean
END
