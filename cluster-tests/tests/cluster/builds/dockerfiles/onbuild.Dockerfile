FROM localhost:1/busybox:1 AS tools
RUN echo tool >/tool
FROM localhost:1/busybox:1 AS parent
ONBUILD ARG NAME=trigger
onbuild COPY --from=tools /tool /$NAME
ONBUILD RUN <<EOF
echo $NAME >>/runs
EOF
ONBUILD CMD ["kept"]
FROM parent AS child
ENTRYPOINT ["env"]
FROM child
ONBUILD  run  echo $NAME \
  later
ONBUILD COPY <<-EOF /file
	text
	EOF
