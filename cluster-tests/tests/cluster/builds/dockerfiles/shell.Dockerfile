FROM localhost:1/busybox:1
SHELL ["/bin/env", "CUSTOM=yes", "/bin/sh", "-c"]
RUN echo $CUSTOM >/shell
