
# Step: Setting up pip and npm
# Programs for E2B run `pip install` outside of a virtual environment.
ARG PIP_INDEX_URL
ARG NPM_REGISTRY
RUN <<'END'
set -e
printf '[global]\nbreak-system-packages = true\n' >/etc/pip.conf
if [ -n "$PIP_INDEX_URL" ]; then
  echo "index-url = $PIP_INDEX_URL"
  case $PIP_INDEX_URL in http://*) echo "trusted-host = $(echo "$PIP_INDEX_URL" | cut -d/ -f3)" ;; esac
fi >>/etc/pip.conf
/usr/lib/sandkeeper/pip-records
echo 'DPkg::Post-Invoke { "/usr/lib/sandkeeper/pip-records || true"; };' >/etc/apt/apt.conf.d/90pip-records
if [ -n "$NPM_REGISTRY" ]; then
  mkdir -p /usr/local/etc
  echo "registry=$NPM_REGISTRY" | tee /etc/npmrc >/usr/local/etc/npmrc
fi
END
ENV LANG=C.UTF-8
WORKDIR /
