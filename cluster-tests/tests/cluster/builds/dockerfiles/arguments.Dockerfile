# flags: --build-arg GIVEN=outside --build-arg http_proxy=http://localhost:1
ARG TAG=1
ARG GLOBAL=global
FROM localhost:1/busybox:${TAG}
RUN echo "[$GLOBAL] $http_proxy" >/before
ARG GLOBAL
ARG GIVEN=default
ARG DERIVED=$GIVEN-x
RUN echo "$GLOBAL $GIVEN $DERIVED" >/after
ENV GIVEN=env
RUN echo $GIVEN >/shadowed
