
# Step: Installing Node.js
RUN [ "$PACKAGES" != "$DEFAULT_PACKAGES" ] || /usr/lib/sandkeeper/install-node libnode-dev npm

# Step: Installing uv
RUN <<'END'
set -e
# Node.js warns if the file of NODE_EXTRA_CA_CERTS is missing.
mkdir -p /etc/ssl/certs
[ -e /etc/ssl/certs/ca-certificates.crt ] || : >/etc/ssl/certs/ca-certificates.crt
[ "$PACKAGES" = "$DEFAULT_PACKAGES" ] || exit 0
[ -e /usr/local/bin/fd ] || ln -s /usr/bin/fdfind /usr/local/bin/fd
python3 -m pip install --no-cache-dir --root-user-action=ignore --retries 1 --timeout 10 uv==0.14.0 ||
  echo "warning: cannot install uv; --build-arg PIP_INDEX_URL=URL names a mirror of the package index"
mkdir -p /etc/uv
{
  echo 'system-certs = true'
  [ -z "$PIP_INDEX_URL" ] || printf '[[index]]\nurl = "%s"\ndefault = true\n' "$PIP_INDEX_URL"
  printf '[pip]\nbreak-system-packages = true\n'
} >/etc/uv/uv.toml
END
# Unlike Debian's build, this Node.js would ignore the authorities that the image adds.
ENV NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt
