FROM localhost:1/busybox:1
COPY *.txt /star/
COPY ?.txt /question/
COPY [^a].txt /class/
COPY tr*/s*/*.txt /nested/
