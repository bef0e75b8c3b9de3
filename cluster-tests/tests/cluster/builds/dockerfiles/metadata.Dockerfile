FROM localhost:1/busybox:1
MAINTAINER A Person <person@example.com>
ARG PORT=8080
LABEL version="1.0" "quoted.key"="a b" port=$PORT
LABEL version=2
EXPOSE 80 53/udp $PORT
STOPSIGNAL SIGQUIT
VOLUME /tmp
VOLUME ["/root"]
