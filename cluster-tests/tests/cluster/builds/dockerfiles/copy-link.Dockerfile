FROM localhost:1/busybox:1
RUN mkdir -m 700 /owned /real /replaced && touch /owned/kept /replaced/gone && ln -s real /link && ln -s real /followed
COPY --link --chown=7:8 a.txt /owned/
COPY --link a.txt /link/
COPY --link a.txt /replaced
COPY --link --chmod=600 b.txt /followed/
ADD --link archive.tar /tmp/
RUN find /owned /link/ /real | sort >/seen
