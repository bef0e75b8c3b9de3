FROM localhost:1/busybox:1
COPY --chown=app a.txt /user
COPY --chown=app:staff tree /named/
COPY --chown=12:34 a.txt /new/parents/file
ARG OWNER=56
COPY --chown=$OWNER:$OWNER a.txt /etc/
