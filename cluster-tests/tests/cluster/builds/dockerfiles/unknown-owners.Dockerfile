FROM localhost:1/busybox:1
COPY --chown=missing a.txt /user
COPY --chown=app:missing a.txt /group
COPY --chown=:staff a.txt /only-group
COPY --chown=app: a.txt /only-user
USER 4000
RUN echo $(id -u) $(id -G) $HOME >/tmp/ids
WORKDIR /numeric/work
USER missing
WORKDIR /work
