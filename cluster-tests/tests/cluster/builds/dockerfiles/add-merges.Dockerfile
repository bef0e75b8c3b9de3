FROM localhost:1/busybox:1
RUN mkdir -p /opt/sub && echo old >/opt/sub/deep.txt && echo kept >/opt/sub/kept
ADD archive.tar.gz /opt/
ADD tree /added
