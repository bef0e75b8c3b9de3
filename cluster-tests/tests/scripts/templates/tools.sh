#!/bin/sh
# Uses the compilers and package managers of the template base, as its default user.
set -eux
cd "$(mktemp -d)"
git init -q

# pip upgrades libraries from apt: one of the image, and a later one.
sudo apt-get -qq update
sudo apt-get -qq install --no-install-recommends python3-idna node-ms
pip install -q --upgrade packaging idna
python3 -c 'import packaging, idna; assert all("/local/" in m.__file__ for m in (packaging, idna))'
sudo pip install -q --upgrade pip wheel
test -f /usr/lib/python3/dist-packages/packaging/version.py
sudo apt-get -qq remove python3-idna
test -z "$(find /usr/lib/python3/dist-packages -maxdepth 1 -name 'idna*')"

printf 'found\n' >file
zip -q archive.zip file
test "$(rg -l found) $(fd archive)" = 'file archive.zip'
uv run --quiet --no-project --with idna python -c 'import idna'

# The build has not fallen back to Debian's Node.js.
test "$(node -p 'parseInt(process.versions.node)')" = 26
test "$(command -v npm)" = /usr/local/bin/npm
npm install --global --no-audit semver@7
test "$(semver 1.2.3) $(npx --no semver 1.2.4)" = '1.2.3 1.2.4'

# An addon compiles without headers from nodejs.org.
echo '{}' >package.json
echo '{"targets": [{"target_name": "addon", "sources": ["addon.cc"]}]}' >binding.gyp
printf '#include <node.h>\n#include <uv.h>\nNODE_MODULE_INIT() {}\n' >addon.cc
npm install --no-audit
node -e 'require("./build/Release/addon"); require("ms")'
node-gyp configure
