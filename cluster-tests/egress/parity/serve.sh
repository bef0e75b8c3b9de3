#!/bin/sh
# serve.sh SERVER CERTIFICATES: runs a server in the world's namespace, in place of those on ports 80 and 443.
# It creates ./ready, and appends a line to ./seen for each request: the scheme, X-Key or "-", and all the rest.
set -eu

here=$(dirname "$0")
case $1 in
http1) port=9010 ;;
http2) port=9020 ;;
nginx) port=9030 ;;
esac
cp "$2/server.crt" "$2/server.key" "$here/nginx.conf" .
seq 300000 >large
nft -f - <<END
table ip parity
flush table ip parity
table ip parity {
    chain ports {
        type nat hook prerouting priority dstnat
        tcp dport 80 redirect to $port
        tcp dport 443 redirect to $((port + 1))
    }
}
END
case $1 in
http1) exec /usr/bin/python3 "$here/http1.py" ;;
http2) exec node "$here/http2.mjs" ;;
nginx) exec nginx -p "$PWD" -c nginx.conf -e stderr ;;
esac
