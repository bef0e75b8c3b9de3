# flags: --target middle
FROM localhost:1/busybox:1 AS first
LABEL inherited=yes
CMD ["true"]
FROM first AS middle
RUN touch /middle
FROM middle
RUN false
