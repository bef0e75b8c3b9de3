FROM localhost:1/busybox:1 AS first
RUN mkdir /out && cd /out && echo a >a && ln a b && chown 7:8 a && chmod 6750 a && mkdir -m 1770 sticky && ln -s ./a//x link
ADD capable.tar /out/
FROM first
COPY --from=first /out /copy
RUN mkfifo /fifo && chmod 600 /etc/group && chown -h 9:9 /bin/vi && touch /large-id && chown 3000000:3000001 /large-id
