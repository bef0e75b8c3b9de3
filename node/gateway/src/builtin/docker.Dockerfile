
# This continues the Dockerfile of `base`.
USER 0:0
ARG DOCKER_PACKAGES="docker.io docker-cli docker-compose docker-buildx"
RUN <<'END'
set -e
# The package lists may come from an old layer in the cache.
apt-get -q -o Acquire::Retries=1 -o Acquire::http::Timeout=10 update
DEBIAN_FRONTEND=noninteractive apt-get -qy install --no-install-recommends curl sudo $DOCKER_PACKAGES || {
  echo "cannot install Docker; if the base image is not Debian 13, name its packages with --build-arg DOCKER_PACKAGES=..." >&2
  exit 1
}
apt-get clean
usermod --append --groups docker user
END
# The flags of dockerd.
ARG DOCKER_OPTS
ENV DOCKER_OPTS=$DOCKER_OPTS
USER user
