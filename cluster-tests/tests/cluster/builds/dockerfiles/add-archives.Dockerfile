FROM localhost:1/busybox:1
ADD archive.tar /plain
ADD archive.tar.gz /gzip/
ADD archive.tar.bz2 /bzip2/
ADD archive.tar.xz /xz/
ADD text.gz a.txt /not-archives/
COPY archive.tar.gz /copied/
