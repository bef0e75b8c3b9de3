
# Debian's npm depends on over 300 packages, including webpack and Babel. npm's own release is one small archive.
RUN <<'END'
set -e
[ "$PACKAGES" = "$DEFAULT_PACKAGES" ] && ! command -v npm >/dev/null || exit 0
version=10.9.11
sha512=3da90f8750d59cdb9ac567a167d74341cbc1026a49abb9271e20d62864b14f9f15d757035426732e1d8dfa98cc51a4f668a6e3cdfa5b82d73c31731e80dec88c
registry=${NPM_REGISTRY:-https://registry.npmjs.org}
home=/usr/local/lib/node_modules/npm
if dpkg --compare-versions "$(node -p process.versions.node)" ge 18.17 &&
  curl -fsSL --connect-timeout 10 --max-time 120 -o /tmp/npm.tgz "${registry%/}/npm/-/npm-$version.tgz" &&
  echo "$sha512  /tmp/npm.tgz" | sha512sum --check --quiet; then
  mkdir -p $home
  tar -xzf /tmp/npm.tgz -C $home --strip-components=1 --no-same-owner
  # As with Debian's npm, global packages go to /usr/local, and addons compile with the headers of libnode-dev.
  printf 'globalconfig=/etc/npmrc\nprefix=/usr/local\nnodedir=/usr\nupdate-notifier=false\n' >$home/npmrc
  ln -sr $home/bin/npm-cli.js /usr/local/bin/npm
  ln -sr $home/bin/npx-cli.js /usr/local/bin/npx
  # In /usr/local/bin, this would block `npm install -g node-gyp`.
  printf '#!/bin/sh\nnpm_config_nodedir=${npm_config_nodedir-/usr} exec node %s "$@"\n' \
    $home/node_modules/node-gyp/bin/node-gyp.js >/usr/bin/node-gyp
  chmod 755 /usr/bin/node-gyp
else
  echo "cannot use npm $version from the registry; installing the distribution's npm, which takes longer"
  /usr/lib/sandkeeper/apt-install npm
fi
rm -f /tmp/npm.tgz
END
