
# This continues tools.Dockerfile. The server's files are copied after it.
# Step: Installing fonts and the tools for JavaScript
RUN <<'END'
set -e
/usr/lib/sandkeeper/apt-install esbuild fonts-noto-cjk python3-pip
/usr/lib/sandkeeper/install-node
[ ! -e /usr/share/nodejs/acorn ] || exit 0
# Installing the package would add a second Node.js.
cd "$(mktemp -d)"
apt-get -q download node-acorn
dpkg -x node-acorn*.deb /
rm -r "$PWD"
END

# Step: Installing Python's libraries
ARG PYTHON_PACKAGES="-r /usr/lib/sandkeeper/libraries.lock"
RUN <<'END'
set -ef
python3 -m pip install --no-cache-dir --no-compile --root-user-action=ignore \
  -r /usr/lib/sandkeeper/requirements.txt $PYTHON_PACKAGES || {
  python3 -m pip index versions --retries 0 --timeout 10 ipykernel >/dev/null 2>&1 ||
    echo "cannot read the package index; give sandboxes egress (--network-nat, and in a company also --proxy and --trust-ca), or pass --build-arg PIP_INDEX_URL=URL" >&2
  exit 1
}
site=$(python3 -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
# Unlike pip, this runs in parallel and skips the libraries' own tests. Like pip, it ignores files that do not compile.
python3 -W ignore -m compileall -qq -j 4 -x '/tests/(.*/)?test_' "$site" || true
# The first chart would otherwise list the fonts.
HOME=/root python3 -c 'import matplotlib.font_manager'
ln -sf /usr/lib/sandkeeper/interpreter/fonts.py "$site/sandkeeper_fonts.py"
echo 'import sandkeeper_fonts' >"$site/sandkeeper_fonts.pth"
END
ENV SANDKEEPER_SERVE_ENVS=1
# NumPy would reserve 40 MiB for each CPU of the host.
ENV OPENBLAS_NUM_THREADS=2 OMP_NUM_THREADS=2
# Step: Adding the server for run_code
