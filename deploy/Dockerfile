# One image for control nodes, agents and gateways: run `docker build -f deploy/Dockerfile -t sandkeeper .` in the repository root.
# deploy/image builds this file without Docker, and supplies /out of the stage `build` itself.

ARG DEBIAN=docker.io/library/debian:bookworm-slim

FROM rust:1.100-slim-bookworm AS build
# The base image provides Rust and the C compiler that some dependencies need.
WORKDIR /src
COPY . .
# For `--version`: pass `--build-arg SANDKEEPER_COMMIT=$(git rev-parse --short=8 HEAD)`.
ARG SANDKEEPER_COMMIT
# With 0, AWS-LC also seeds its generator from CPU jitter.
ARG AWS_LC_SYS_NO_JITTER_ENTROPY
# Cache mounts speed up rebuilds. They are not part of the image, so the binary is copied out.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked --package sandkeeper \
    && install -D -t /out/bin target/dist/sandkeeper target/dist/sandkeeper-supervisor \
    && install -D -m 0644 -t /out/doc LICENSE

FROM $DEBIAN AS packages
# curl is for health checks. procps provides ps for sandboxes and operators. Agents need e2fsprogs and xfsprogs for
# volumes, crun for containers, git for builds, nftables for egress, and tini on Kubernetes. The chart's CronJob needs openssl.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates crun curl e2fsprogs git nftables openssl procps tini xfsprogs \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 sandkeeper \
    && useradd --uid 10001 --gid sandkeeper --no-create-home --home-dir /data --shell /usr/sbin/nologin sandkeeper \
    && install -d -o sandkeeper -g sandkeeper -m 0700 /data

FROM packages
COPY --from=build /out/bin /usr/local/bin
COPY --from=build /out/doc /usr/share/doc/sandkeeper
# A control node needs no privilege. An agent must run as root to create namespaces and cgroups (see compose.yaml).
USER sandkeeper
VOLUME /data
EXPOSE 7600 7601 7602 7603 7604 7606 7607
# There is no init process, because `server` starts no children. An agent needs one to reap orphaned shims: use
# `docker run --init`, or `init: true` as in compose.yaml.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/sandkeeper"]
CMD ["--help"]
