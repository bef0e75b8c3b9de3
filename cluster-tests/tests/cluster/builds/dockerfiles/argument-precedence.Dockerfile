# flags: --build-arg GIVEN=given --build-arg HTTPS_PROXY=http://localhost:2 --build-arg no_proxy=given
ARG GLOBAL=global
FROM localhost:1/busybox:1 AS first
ENV A=env GIVEN=env UNSET=env GLOBAL=env LATER=env no_proxy=env
ARG INHERITED=first
FROM first AS last
ARG A=arg GIVEN UNSET GLOBAL LATER=arg TARGETSTAGE TARGETOSVERSION PATH=/opt:$PATH
ENV LATER=$LATER-env COPIED=$A
RUN env | grep -v -e ^OTEL -e ^TRACE | sort >/env
