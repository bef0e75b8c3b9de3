FROM localhost:1/busybox:1
ARG V=a/b*c.d
ENV SPECIAL="$$ $@ $1x $? $- $% ${0}." SLASH=${V//\//_} STAR=${V#*\*} BACK=${V/b/\x} NESTED=${U:-${V%%/*}} QUOTED=${U:-"a b"}
COPY <<A <<\B <<"C" /heredocs/
'$V' "${U:-"x"}" \$V a\nb \\ $$ $(date) \
joined
A
$V
B
$V \n
C
COPY <<EOF a.txt /last
heredoc
EOF
RUN <<script.sh
#!/bin/sh
echo $0 >/script
script.sh
RUN cat << EOF >/spaced && cat <<-END >/tabs
$V
EOF
	a
	END
