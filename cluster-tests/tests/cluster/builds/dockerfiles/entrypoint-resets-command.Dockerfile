FROM localhost:1/busybox:1
ENTRYPOINT exec sleep 1
