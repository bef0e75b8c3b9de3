ARG BASE_IMAGE=debian:13-slim
FROM $BASE_IMAGE
USER 0:0

# The URL of a mirror, or a whole line for sources.list.
ARG APT_MIRROR
ARG PACKAGES="build-essential ca-certificates curl git iproute2 jq less nodejs npm openssh-client procps \
python-is-python3 python3 python3-dev python3-pip python3-venv sudo unzip wget xz-utils"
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

# Programs for E2B run `pip install` outside of a virtual environment.
ARG PIP_INDEX_URL
ARG NPM_REGISTRY
RUN <<'END'
set -e
printf '[global]\nbreak-system-packages = true\n' >/etc/pip.conf
if [ -n "$PIP_INDEX_URL" ]; then
  echo "index-url = $PIP_INDEX_URL"
  case $PIP_INDEX_URL in http://*) echo "trusted-host = $(echo "$PIP_INDEX_URL" | cut -d/ -f3)" ;; esac
fi >>/etc/pip.conf
if [ -n "$NPM_REGISTRY" ]; then
  mkdir -p /usr/local/etc
  echo "registry=$NPM_REGISTRY" | tee /etc/npmrc >/usr/local/etc/npmrc
fi
END
ENV LANG=C.UTF-8
WORKDIR /
