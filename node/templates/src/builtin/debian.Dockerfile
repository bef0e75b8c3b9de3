ARG BASE_IMAGE=debian:13-slim
# Step: Fetching the base image
FROM $BASE_IMAGE
USER 0:0

# Step: Installing Debian's packages
# The URL of a mirror, or a whole line for sources.list.
ARG APT_MIRROR
# @PACKAGES@
RUN <<'END'
set -e
if [ -n "$APT_MIRROR" ] && [ -d /etc/apt ]; then
  rm -f /etc/apt/sources.list.d/*
  case $APT_MIRROR in
  "deb "*) echo "$APT_MIRROR" ;;
  *) . /etc/os-release && echo "deb $APT_MIRROR $VERSION_CODENAME main${UBUNTU_CODENAME:+ universe}" ;;
  esac >/etc/apt/sources.list
fi
/usr/lib/sandkeeper/apt-install $PACKAGES
END
