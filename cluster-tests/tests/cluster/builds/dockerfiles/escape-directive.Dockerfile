# escape=`
FROM localhost:1/busybox:1
RUN echo 'a\b' `
    c >/file
