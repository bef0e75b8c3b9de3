
# This continues base.Dockerfile. The server's files are copied after it.
RUN <<'END'
set -e
apt-get -q update
DEBIAN_FRONTEND=noninteractive apt-get -qy install --no-install-recommends esbuild node-acorn nodejs python3-pip
apt-get clean
END

ARG PYTHON_PACKAGES="aiohttp beautifulsoup4 imageio openpyxl pandas plotly pytest python-docx requests scikit-image \
scikit-learn scipy seaborn sympy xarray xlrd"
RUN <<'END'
set -ef
python3 -m pip install --no-cache-dir --root-user-action=ignore -r /usr/lib/sandkeeper/requirements.txt $PYTHON_PACKAGES || {
  echo "cannot install the Python packages; give sandboxes egress (--network-nat), or pass --build-arg PIP_INDEX_URL=URL" >&2
  exit 1
}
# The first chart would otherwise list the fonts.
HOME=/root python3 -c 'import matplotlib.font_manager'
END
ENV SANDKEEPER_SERVE_ENVS=1
# NumPy would reserve 40 MiB for each CPU of the host.
ENV OPENBLAS_NUM_THREADS=2 OMP_NUM_THREADS=2
