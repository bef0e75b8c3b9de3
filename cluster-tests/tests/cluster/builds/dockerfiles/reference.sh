#!/bin/bash
# The inputs and the BuildKit side of ../comparison.rs. It needs root, keeps its files in the working directory, and pulls nothing.
set -euo pipefail
umask 022
export LC_ALL=C GIT_CONFIG_GLOBAL=/dev/null GIT_{AUTHOR,COMMITTER}_{NAME=a,EMAIL=a@example.com,DATE='1000000000 +0000'}
cases=$(dirname "$(realpath "$0")")

# context: writes the context that all Dockerfiles share.
context() (
    mkdir -p context/{tree/{sub,empty},ignored,logs}
    cd context
    for file in {a,b,'with space'}.txt tree/{run.sh,.hidden,sub/deep.txt} ignored/file logs/{drop,keep}.log capable; do
        echo "$file" >"$file"
    done
    printf '# a comment\n/ignored/\n**/*.log\n!logs/keep.log\n' >.dockerignore
    chown -R 123:456 tree b.txt
    chmod 755 tree/run.sh
    chmod 700 tree/empty
    chmod 750 logs
    chmod 600 b.txt
    ln -s a.txt file-link
    ln -s tree tree-link
    ln -s /tree/sub absolute-link
    ln -s .. up
    ln -s /etc/passwd tree/absolute
    ln -s sub/missing tree/dangling
    for suffix in '' .gz .bz2 .xz; do tar -C tree -caf "archive.tar$suffix" run.sh sub empty dangling; done
    gzip <a.txt >text.gz
    tar -cf up.tar --transform 's,^a,up/a,' up a.txt
    tar -cf implied.tar --transform 's,^,tmp/new/,' --mode 4755 a.txt
    tar -C logs -cf dot.tar .
    truncate -s 64K sparse
    tar --format=pax --sparse --remove-files -cf sparse.tar sparse
    setcap cap_net_raw+ep capable
    tar --xattrs --remove-files -cf capable.tar capable
)

commit() { git add -A && git commit -qm "$1"; }

# pages DIRECTORY: writes files and Git repositories for busybox httpd. Paths below /cgi-bin/private need a login.
pages() (
    mkdir -p "$1/cgi-bin"
    cd "$1"
    printf world >index.html
    tar -czf page.tar.gz index.html
    printf '#!/bin/sh\nGIT_HTTP_EXPORT_ALL=1 GIT_PROJECT_ROOT=%s exec %s http-backend\n' "$PWD" "$(command -v git)" >cgi-bin/git
    cp cgi-bin/git cgi-bin/private
    echo /private:x-access-token:sesame >cgi-bin/httpd.conf
    printf '#!/bin/sh\nprintf "Content-Type: text/plain\\n\\n%%s" "$HTTP_AUTHORIZATION"\n' >cgi-bin/header
    chmod +x cgi-bin/*
    git init -qb main library
    (cd library && echo library >file && commit first)
    git init -qb main app
    cd app
    mkdir docs
    echo first | tee version run.sh | (cd docs && cat >page.md)
    echo '*.md eol=crlf' >.gitattributes
    chmod +x run.sh
    ln -s version link
    commit first 2>/dev/null
    git tag -am first v1
    git tag both
    echo second >version
    commit second 2>/dev/null
    git branch both
    git update-ref refs/pull/1/head HEAD
    git clone -q --mirror ../library ../library.git
    git -c protocol.file.allow=always submodule -q add ../library.git library
    commit third
    git clone -q --mirror . ../app.git
    for name in app library; do git -C ../$name.git update-server-info; done
)

# record BASE: prints the content of buildkit.txt. BASE is the archive of the base image. Run it in a network namespace of its own.
record() {
    mkdir layout && tar -C layout -xf "$1"
    buildkitd --root "$PWD/state" --addr "unix://$PWD/socket" --otel-socket-path "$PWD/traces" --containerd-worker=false \
        --oci-worker-net host >buildkitd.log 2>&1 &
    trap "kill $!; wait" EXIT
    export BUILDKIT_HOST=unix://$PWD/socket DOCKER_CONFIG=$PWD/docker
    for file in "$cases"/${ONLY:-*}.Dockerfile; do
        name=$(basename "$file" .Dockerfile)
        flags=$(sed -n 's/^# flags://p' "$file" | sed -E 's/--build-arg /--opt build-arg:/g; s/--target /--opt target=/
            s/--build-context ([^=]*)=([^ ]*)/--opt context:\1=local:\1 --local \1=\2/g')
        # shellcheck disable=SC2086
        buildctl --wait --timeout 10 build --frontend dockerfile.v0 --local context=context --local dockerfile="$cases" \
            --opt filename="$name.Dockerfile" --oci-layout base=layout $flags --output type=oci,dest=theirs.tar \
            --opt "context:localhost:1/busybox:1=oci-layout://base@$(grep -o 'sha256:[0-9a-f]*' layout/index.json)" \
            2>build.log || { tail -20 build.log >&2; exit 1; }
        python3 "$cases/describe.py" "$1" theirs.tar | sed "s/^/$name: /"
    done
}

"$@"
