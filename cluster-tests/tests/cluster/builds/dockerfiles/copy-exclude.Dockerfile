FROM localhost:1/busybox:1
COPY --exclude=*.txt --exclude=.* --exclude=empty/ tree /top
COPY --exclude=**/*.txt --exclude=/run.sh --exclude=./dangling tree /deep
COPY --exclude=* --exclude=!sub/deep.txt tree /exception
COPY --exclude=a.txt *.txt /wildcard/
COPY --exclude=a.txt a.txt /named/
ARG NAME=keep.log
ADD --exclude=$NAME logs /variable
ADD --exclude=sub archive.tar /archive
