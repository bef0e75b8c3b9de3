FROM localhost:1/busybox:1 AS one
RUN echo first >/file
FROM one AS between
FROM one AS one
RUN echo second >>/file
FROM between
COPY --from=ONE /file /latest
