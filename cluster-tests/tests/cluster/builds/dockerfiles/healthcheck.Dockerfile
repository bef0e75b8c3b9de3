FROM localhost:1/busybox:1
HEALTHCHECK NONE
HEALTHCHECK --interval=1m30s --timeout=500ms --start-period=5s --retries=4 CMD test -e /ready || exit 1
