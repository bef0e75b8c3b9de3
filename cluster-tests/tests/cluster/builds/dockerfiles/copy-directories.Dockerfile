FROM localhost:1/busybox:1
COPY tree /one
COPY tree/ /two/
COPY tree/sub/. /tmp
COPY tree a.txt /mixed/
