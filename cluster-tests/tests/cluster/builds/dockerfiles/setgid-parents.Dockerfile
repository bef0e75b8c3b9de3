FROM localhost:1/busybox:1
RUN mkdir /shared && chgrp staff /shared && chmod 2775 /shared
COPY a.txt /shared/copied/
COPY --chown=app tree/sub /shared/owned
WORKDIR /shared/work
