FROM localhost:1/busybox:1 AS tools
RUN mkdir /out && echo tool >/out/tool
FROM localhost:1/busybox:1
RUN --mount=type=bind,source=tree,target=/mnt cat /mnt/sub/deep.txt >/from-context
RUN --mount=type=bind,from=tools,source=/out,target=/mnt cat /mnt/tool >/from-stage
RUN --mount=type=cache,target=/mnt echo cached >/mnt/file
RUN --mount=type=cache,target=/mnt cat /mnt/file >/from-cache
RUN --mount=type=tmpfs,target=/mnt touch /mnt/gone
