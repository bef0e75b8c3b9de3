FROM localhost:1/busybox:1
RUN mkdir /real && ln -s /real /absolute && ln -s ../../real /relative
COPY a.txt /absolute/
COPY b.txt /relative/new/b
COPY file-link /followed
COPY tree-link/sub /through
