#!/bin/sh
# Fills the current directory with what world.mjs serves: certificates, a package index and a git repository.
set -eu

certificate() {
    name=$1
    shift
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 36500 -subj "/CN=$name" \
        -keyout "$name.key" -out "$name.crt" "$@" 2>/dev/null
}
leaf=basicConstraints=critical,CA:FALSE
names=$(printf 'DNS:%s.test,' api pypi git other forbidden private intranet wild '*.wild' '*.a.wild')
certificate authority -addext keyUsage=critical,keyCertSign
certificate server -CA authority.crt -CAkey authority.key -addext $leaf -addext "subjectAltName=${names%,}"
certificate untrusted -addext $leaf -addext subjectAltName=DNS:untrusted.test

mkdir -p wheel/greeting-1.0.dist-info
(
    cd wheel
    echo 'print("greeting from pip")' >greeting.py
    printf 'Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n' >greeting-1.0.dist-info/METADATA
    printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >greeting-1.0.dist-info/WHEEL
    : >greeting-1.0.dist-info/RECORD
    /usr/bin/python3 -m zipfile -c ../greeting-1.0-py3-none-any.whl greeting.py greeting-1.0.dist-info
)

export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1
/usr/bin/git init -q -b main repository
cd repository
echo 'greeting from git' >README
/usr/bin/git add README
/usr/bin/git -c user.name=test -c user.email=test@git.test commit -qm 'Add a greeting'
