FROM localhost:1/busybox:1
ENTRYPOINT ["false"]
ENTRYPOINT []
RUN
CMD
HEALTHCHECK --interval=1.5s --timeout=0 --start-period=.5m --start-interval= --retries=0 cmd ["true"]
