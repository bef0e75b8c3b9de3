#!/bin/bash
# Usage: base.sh CACHE_DIR [SUITE]
# Prints the path of an OCI archive that is like debian:13-slim, or like the slim image of another suite.
# The first call creates it, which needs root, debootstrap, jq and Debian's mirror.
set -euo pipefail
shopt -s nullglob
umask 022

cache=$(realpath -m "$1")
suite=${2:-trixie}
# A host behind a proxy that inspects TLS has its authority here. Builds need it to reach PyPI.
authorities=(/usr/local/share/ca-certificates/*.crt)
archive=$cache/slim-$suite-$(cat "$0" "${authorities[@]}" | sha256sum | cut -c-12).tar

# Applies the settings of Docker's official image that affect a build.
slim_down() {
    printf '#!/bin/sh\nexit 101\n' >usr/sbin/policy-rc.d
    chmod 755 usr/sbin/policy-rc.d
    echo force-unsafe-io >etc/dpkg/dpkg.cfg.d/docker-apt-speedup
    printf 'path-exclude /usr/share/%s/*\n' doc info lintian/overrides locale man >etc/dpkg/dpkg.cfg.d/docker
    echo 'path-include /usr/share/doc/*/copyright' >>etc/dpkg/dpkg.cfg.d/docker
    cat >etc/apt/apt.conf.d/docker <<'END'
Acquire::GzipIndexes "true";
Acquire::Languages "none";
Apt::AutoRemove::SuggestsImportant "false";
Dir::Cache::pkgcache "";
Dir::Cache::srcpkgcache "";
DPkg::Post-Invoke { "rm -f /var/cache/apt/archives/*.deb"; };
END
    printf 'Types: deb\nURIs: http://deb.debian.org/%s\nSuites: %s\nComponents: main\nSigned-By: %s\n\n' \
        debian "$suite $suite-updates" /usr/share/keyrings/debian-archive-keyring.gpg \
        debian-security "$suite-security" /usr/share/keyrings/debian-archive-keyring.gpg \
        >etc/apt/sources.list.d/debian.sources
    find usr/share/{doc,info,locale} -type f ! -name copyright -delete
    find dev usr/share/man var/cache/apt var/lib/apt/lists -mindepth 1 -delete
    rm etc/apt/sources.list
    truncate --size 0 etc/hostname etc/resolv.conf
}

# Stores its input as a blob, and prints the descriptor.
blob() { # TYPE
    local digest
    digest=$(tee "$1" | sha256sum | cut -c-64)
    printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %d}' \
        "$1" "$digest" "$(stat -c %s "$1")"
    mv "$1" "blobs/sha256/$digest"
}

pack() {
    local layer config
    mkdir -p blobs/sha256
    tar --numeric-owner -C root -cf layer.tar .
    layer=$(gzip -1 <layer.tar | blob layer.v1.tar+gzip)
    config=$(jq -n --arg id "sha256:$(sha256sum layer.tar | cut -c-64)" --arg cpu "$(dpkg --print-architecture)" '{
        os: "linux", architecture: $cpu, rootfs: {type: "layers", diff_ids: [$id]},
        config: {Cmd: ["bash"], Env: ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]}
    }' | blob config.v1+json)
    jq -n "{schemaVersion: 2, mediaType: \"application/vnd.oci.image.manifest.v1+json\", config: $config, layers: [$layer]}" |
        blob manifest.v1+json | jq '{schemaVersion: 2, manifests: [.]}' >index.json
    echo '{"imageLayoutVersion": "1.0.0"}' >oci-layout
    tar -cf image.tar oci-layout index.json blobs
}

mkdir -p "$cache"
exec 9>"$archive.lock"
flock 9
if [[ ! -f $archive ]]; then
    work=$(mktemp -d -p "$cache")
    trap 'rm -rf --one-file-system "$work"' EXIT
    cd "$work"
    # The mount namespace takes debootstrap's mounts with it, even after a failure.
    unshare --mount debootstrap --force-check-gpg --variant=minbase "$suite" root >&2
    (cd root && slim_down)
    for file in "${authorities[@]}"; do install -D -m 644 "$file" "root$file"; done
    pack
    mv image.tar "$archive"
fi
echo "$archive"
