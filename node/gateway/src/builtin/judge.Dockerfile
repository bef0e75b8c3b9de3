
# This continues debian.Dockerfile.
RUN <<'END'
set -e
# Since version 1.20, Go comes without a compiled standard library. Every submission would have to compile it.
if command -v go >/dev/null; then
  GODEBUG=installgoroot=all GOCACHE=/tmp/go-cache go install std
fi
id judge >/dev/null 2>&1 || useradd --no-create-home --home-dir /box judge
install -d -o judge -g judge /box
find / -xdev -type f -perm /6000 -exec chmod ug-s {} +
rm -rf /tmp/go-cache /var/lib/apt/lists/*
END
ENV LANG=C.UTF-8
WORKDIR /box
USER judge
