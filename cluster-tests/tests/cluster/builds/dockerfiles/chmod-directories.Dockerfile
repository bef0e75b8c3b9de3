FROM localhost:1/busybox:1
COPY --chmod=777 tree/sub /open
COPY --chmod=2770 --chown=app logs /new/parents/
COPY --chmod=640 a.txt /above/file
COPY --chmod=u=rwX,go= tree /symbolic
COPY --chmod=u+x-w,g=u,+t a.txt /several/
COPY --chmod=a=rX,ug+s,o+t logs /special
COPY --chmod=700 <<EOF /heredoc/file
EOF
