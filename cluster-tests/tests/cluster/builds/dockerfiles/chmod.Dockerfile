FROM localhost:1/busybox:1
COPY --chmod=755 a.txt /executable
COPY --chmod=0400 a.txt b.txt /tmp/
COPY --chmod=750 tree/sub /etc/
