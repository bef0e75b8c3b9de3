# flags: --build-context files=context/logs --build-context replaced=context/tree/sub
FROM localhost:1/busybox:1 AS replaced
RUN false
FROM files
COPY --from=replaced / /replaced
