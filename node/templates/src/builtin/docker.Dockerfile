
# This continues the Dockerfile of `base`.
# Step: Installing Docker
USER 0:0
ARG DOCKER_PACKAGES="docker.io docker-cli docker-compose docker-buildx"
RUN <<'END'
set -e
/usr/lib/sandkeeper/apt-install curl sudo $DOCKER_PACKAGES || {
  echo "cannot install Docker; if the base image is not Debian 13, name its packages with --build-arg DOCKER_PACKAGES=..." >&2
  exit 1
}
usermod --append --groups docker user
END
# The flags of dockerd.
ARG DOCKER_OPTS
ENV DOCKER_OPTS=$DOCKER_OPTS
USER user
