FROM localhost:1/busybox:1
ENV A=one B="two words" C=escaped\ space D='$A' EMPTY=
ENV OLD the older form
ENV A=changed E=$A F=${UNSET:-default} G=${B:+set} H=\$A PATH=/opt/bin:$PATH
RUN echo "$A|$B|$C|$D|$E|$F|$G|$H|$OLD|$PATH" >/values
