#!/bin/sh
# registry.sh CERTIFICATES: serves https://api.test:5000 in the network of fixtures/egress/serve.sh, from the current directory.
set -eu

cat >registry.yml <<END
version: 0.1
storage: { filesystem: { rootdirectory: $PWD/registry } }
http: { addr: "198.51.100.2:5000", tls: { certificate: $1/server.crt, key: $1/server.key } }
END
OTEL_TRACES_EXPORTER=none exec nsenter --net=/run/netns/internet docker-registry serve registry.yml
