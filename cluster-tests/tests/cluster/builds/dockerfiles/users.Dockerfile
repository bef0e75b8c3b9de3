FROM localhost:1/busybox:1
USER app
RUN echo $(id -u) $(id -G | tr ' ' '\n' | sort -u) $HOME >/tmp/named
COPY a.txt /tmp/copied
USER app:staff
RUN touch /tmp/group
USER 4000:4001
RUN mkdir /tmp/numeric
