FROM localhost:1/busybox:1 AS first
RUN mkdir -p /existing/tree/sub && chown -R 5:6 /existing && chmod 711 /existing/tree
COPY --parents tree/sub/deep.txt ./logs/ a.txt /plain/
COPY --parents tree/./sub/*.txt /pivot
COPY --parents **/*.txt /any-depth/
COPY --parents --chown=app --chmod=750 tree/sub/deep.txt logs/* /existing/
COPY --parents file-link tree/dangling /links/
COPY --parents missing* /nothing/
COPY --parents --exclude=tree/sub --exclude=run.sh tree /excluded/
COPY --parents l*/./keep.log /wild-pivot/
FROM first
COPY --parents --from=first /existing/tree/sub /staged/
