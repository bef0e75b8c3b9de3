FROM localhost:1/busybox:1
COPY a.txt optional* /optional
COPY a.txt b.txt /last
COPY ?.txt /last-match
COPY ../a.txt missing/../b.txt /clamped/
COPY absolute-link /absolute
COPY tree-l*/sub/deep.txt /not-followed/
COPY tree-l* /followed/
COPY tree/[^ad]* /flattened/
COPY nothing* /nothing/
COPY a.txt/ /slash
COPY logs a.txt /directory-first
