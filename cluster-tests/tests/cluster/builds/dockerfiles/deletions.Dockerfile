FROM localhost:1/busybox:1
COPY tree /one
COPY tree /two
RUN rm /bin/vi && rm -r /one /two/sub && mkdir /one && touch /one/new /two/sub
RUN rm /two/run.sh && mkdir /two/run.sh && mv /two /three
