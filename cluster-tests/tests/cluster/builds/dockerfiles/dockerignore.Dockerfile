FROM localhost:1/busybox:1
COPY . /context
