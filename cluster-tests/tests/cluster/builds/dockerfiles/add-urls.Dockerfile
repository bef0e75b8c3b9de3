# flags: --secret id=HTTP_AUTH_TOKEN_203.0.113.2,env=TOKEN
FROM localhost:1/busybox:1
ARG SERVER=http://203.0.113.2
ADD $SERVER/ $SERVER/page.tar.gz $SERVER/index.html?a=b /files/
ADD --chown=app --chmod=755 $SERVER/index.html /new/renamed
ADD --unpack $SERVER/page.tar.gz /unpacked
ADD $SERVER/cgi-bin/header /
