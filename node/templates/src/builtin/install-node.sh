#!/bin/sh
# Installs Node.js and npm, unless the image has them. Debian's Node.js is past its end of life, so it is the second choice.
# The arguments are Debian's packages for npm, if the template needs that.
set -eu
if command -v node >/dev/null; then
  [ $# = 0 ] || command -v npm >/dev/null || /usr/lib/sandkeeper/apt-install "$@"
  exit
fi
channel=${CONDA_MIRROR:-https://conda.anaconda.org/conda-forge}
home=/opt/node
npm=/usr/local/lib/node_modules/npm
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

unpack() {
  [ "$(uname -m)" = x86_64 ] || return
  for tool in curl unzip zstd; do
    command -v $tool >/dev/null || /usr/lib/sandkeeper/apt-install ca-certificates curl unzip zstd || return
  done
  mkdir "$work/node"
  grep -v '^#' /usr/lib/sandkeeper/node.lock | while read -r digest package; do
    echo "Downloading ${package#*/}"
    curl -fsSL --connect-timeout 10 --max-time 600 -o "$work/package" "${channel%/}/$package" &&
      echo "$digest  $work/package" | sha256sum --check --quiet &&
      unzip -p "$work/package" 'pkg-*.tar.zst' | tar --zstd -x -C "$work/node" --no-same-owner || exit
  done && "$work/node/bin/node" --version
}

if ! unpack; then
  echo "warning: cannot install Node.js from $channel, so the template gets the distribution's older one; --build-arg CONDA_MIRROR=URL names a mirror"
  /usr/lib/sandkeeper/apt-install nodejs "$@"
  exit
fi

cd "$work/node"
mkdir -p $home/bin $home/lib $home/include ${npm%/*}
mv bin/node $home/bin
mv lib/*.so.* $home/lib
mv lib/node_modules/npm $npm
# Addons compile with the headers of the libraries that Node.js loads, as in its makers' archive.
cp -r include/node $home/include
cp -r include/openssl include/uv include/uv.h include/zconf.h include/zlib.h $home/include/node
# The first link stays in front if some package pulls in Debian's Node.js. Scripts may name the others.
for link in /usr/local/bin/node /usr/bin/node /usr/bin/nodejs; do ln -s $home/bin/node $link; done
# `require` finds Debian's modules here.
ln -s /usr/share/nodejs $home/lib/node
# As with Debian's npm, global packages go to /usr/local.
printf 'globalconfig=/etc/npmrc\nprefix=/usr/local\nupdate-notifier=false\n' >$npm/npmrc
ln -sr $npm/bin/npm-cli.js /usr/local/bin/npm
ln -sr $npm/bin/npx-cli.js /usr/local/bin/npx
# In /usr/local/bin, this would block `npm install -g node-gyp`.
cat >/usr/bin/node-gyp <<SCRIPT
#!/bin/sh
exec node $npm/node_modules/node-gyp/bin/node-gyp.js "\$@"
SCRIPT
chmod 755 /usr/bin/node-gyp
# Otherwise node-gyp would download the headers.
sed -i "1a if (process.execPath === '$home/bin/node') process.env.npm_config_nodedir ??= '$home'" \
  $npm/node_modules/node-gyp/bin/node-gyp.js
