#syntax is not a directive here
# escape=`
FROM localhost:1/busybox:1 as Lower.Case-1
COPY --chown="app":'staff' --link=false -- a.txt /quoted-flag
COPY "a.txt" '/quoted'
RUN [ -e /quoted ] && echo test >/bracket # it's a comment
RUN --network=default --security=sandbox	echo tab >/tab
LABEL "a b"=c empty= url=a=b
LABEL old 'form "of" a'  label
VOLUME [/unquoted] ['/single']
EXPOSE 81/ 82/UDP 8080:83 "84" 90-91/tcp
STOPSIGNAL rtmin+3
USER "app"
WORKDIR "/with space/"
ENTRYPOINT ['not', 'json']
CMD ["trailing",] \
