FROM localhost:1/busybox:1
RUN name=$(printf %0120d 0) && mkdir -p /$name/$name && cd /$name/$name && echo a >é && ln é hard && ln -s $PWD/é /soft
