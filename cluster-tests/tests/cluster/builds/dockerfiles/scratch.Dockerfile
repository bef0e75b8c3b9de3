FROM scratch
COPY --from=localhost:1/busybox:1 /bin/busybox /busybox
RUN ["/busybox", "mkdir", "/made"]
CMD ["/busybox", "true"]
