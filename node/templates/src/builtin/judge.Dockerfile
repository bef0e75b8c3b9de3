
# This continues debian.Dockerfile.
# Step: Compiling Go's standard library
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
# NumPy would start a thread, and reserve 40 MiB, for each CPU of the host.
ENV OPENBLAS_NUM_THREADS=1 OMP_NUM_THREADS=1
WORKDIR /box
USER judge
