#!/bin/bash
# The buildah side of ../comparison.rs. It keeps all files in the working directory, and pulls nothing.
set -euo pipefail
umask 022
export TMPDIR=$PWD LC_ALL=C

buildah() { command buildah --root "$TMPDIR/storage" --runroot "$TMPDIR/run" --storage-driver vfs "$@"; }

# prepare ARCHIVE NAME: imports the base image, and writes the context that all Dockerfiles share.
prepare() {
    # Squashing gives it a history, without which buildah cannot build a stage from another.
    buildah commit -q --squash --identity-label=false "$(buildah from -q "oci-archive:$1")" "$2"
    mkdir -p context/{tree/{sub,empty},ignored,logs}
    cd context
    for file in {a,b,'with space'}.txt tree/{run.sh,.hidden,sub/deep.txt} ignored/file logs/{drop,keep}.log capable; do
        echo "$file" >"$file"
    done
    printf '# a comment\n/ignored/\n**/*.log\n!logs/keep.log\n' >.dockerignore
    chown -R 123:456 tree b.txt
    chmod 755 tree/run.sh
    chmod 700 tree/empty
    chmod 600 b.txt
    ln -s a.txt file-link
    ln -s tree tree-link
    ln -s /etc/passwd tree/absolute
    ln -s sub/missing tree/dangling
    for suffix in '' .gz .bz2 .xz; do tar -C tree -caf "archive.tar$suffix" run.sh sub empty dangling; done
    gzip <a.txt >text.gz
    setcap cap_net_raw+ep capable
    tar --xattrs --remove-files -cf capable.tar capable
}

# files IMAGE: prints the type, mode, owner, link count, content and capabilities of every file.
files() (
    cd "$(buildah mount "$(buildah from -q --pull-never "$1")")"
    find . -mindepth 1 -printf '%p %y %m %U:%G' \( -type f -printf ' %n\n' -o -printf ' %l\n' \)
    find . -type f -exec sha256sum {} +
    getcap -r .
)

# compare ARCHIVE FLAG...: builds with buildah, and describes both images in {theirs,ours}.{files,json}.
compare() {
    # Only Docker's format has SHELL and HEALTHCHECK.
    buildah build -q --pull-never --isolation chroot --format docker --identity-label=false -t theirs "${@:2}" context
    buildah tag "$(buildah pull -q "oci-archive:$1")" ours
    for image in theirs ours; do
        files $image >$image.files
        buildah inspect --type image --format '{{.Config}}' $image >$image.json
    done
}

"$@"
