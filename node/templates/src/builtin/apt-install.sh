#!/bin/sh
# Installs Debian packages in the build of a built-in template.
set -eu
fail() { echo "$1" >&2 && exit 1; }
command -v apt-get >/dev/null || fail "the base image has no apt-get; choose one that is based on Debian or Ubuntu"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cat >"$work/apt.conf" <<CONFIG
// debconf would scan every package for questions, which nobody answers in a build.
#clear DPkg::Pre-Install-Pkgs;
// Docker's images disable this cache, so each command would parse the package lists again.
Dir::Cache { pkgcache "$work/packages"; srcpkgcache "$work/sources"; };
CONFIG
apt-get -c "$work/apt.conf" -q -o Acquire::Retries=1 -o Acquire::http::Timeout=10 -o APT::Update::Error-Mode=any update ||
  fail "cannot read the package lists; give sandboxes egress (--network-nat, and in a company also --proxy and --trust-ca), or pass --build-arg APT_MIRROR=URL"
DEBIAN_FRONTEND=noninteractive apt-get -c "$work/apt.conf" -qy install --no-install-recommends "$@"
apt-get clean
