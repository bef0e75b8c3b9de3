FROM localhost:1/busybox:1
ENV NAME=app
WORKDIR /srv/$NAME
COPY a.txt .
WORKDIR sub/../other
COPY a.txt relative/name
COPY b.txt ../
RUN pwd >here
