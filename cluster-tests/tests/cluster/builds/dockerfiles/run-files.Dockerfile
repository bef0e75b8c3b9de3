FROM localhost:1/busybox:1
RUN echo box >/etc/hostname && ! touch /etc/hosts /etc/resolv.conf && umask >/umask
COPY a.txt /etc/hosts
VOLUME /data
RUN cp /etc/hostname /seen && mkdir -p /data && touch /data/kept
WORKDIR /tmp/removed
RUN rmdir /tmp/removed
RUN true
