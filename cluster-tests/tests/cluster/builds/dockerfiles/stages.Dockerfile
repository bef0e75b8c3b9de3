FROM localhost:1/busybox:1 AS build
WORKDIR /src
ENV STAGE=build
RUN echo built >artifact
FROM localhost:1/busybox:1 AS unused
RUN false
FROM build AS more
RUN echo $STAGE >>artifact
FROM localhost:1/busybox:1
COPY --from=0 /src/artifact /first
COPY --from=more src/art* /second/
