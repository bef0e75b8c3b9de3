FROM localhost:1/busybox:1
ADD --unpack=false archive.tar.gz /packed/
ADD --chmod=700 archive.tar /chmod/
ADD --chown=app implied.tar /
ADD --chown=7:8 capable.tar dot.tar sparse.tar /chown/
ADD dot.tar /dot
ADD up.tar /to/
