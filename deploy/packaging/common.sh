# shellcheck shell=bash
# Shared by the scripts that package the program. Each defines `usage`.
set -euo pipefail
umask 022

root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
target=${CARGO_TARGET_DIR:-$root/target}
: "${SOURCE_DATE_EPOCH:=$(git -C "$root" log -1 --format=%ct 2>/dev/null || date +%s)}"
export SOURCE_DATE_EPOCH

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

fail() {
    echo "error: $1" >&2
    exit 2
}

# need PROGRAM [PACKAGE]
need() { command -v "$1" >/dev/null || fail "$1 is missing; install ${2:-it}"; }

# parse 'OPTIONS' 'FLAGS' ARGUMENTS…: stores the value of each --option, and 1 for each --flag, in the variable of its name.
parse() {
    local options=" $1 " flags=" $2 "
    shift 2
    while (($#)); do
        if [[ $1 == -h || $1 == --help ]]; then
            usage
            exit
        elif [[ $1 == --?* && $options == *" ${1#--} "* ]]; then
            [[ -n ${2:-} ]] || fail "$1 needs a value"
            printf -v "${1#--}" %s "$2"
            shift
        elif [[ $1 == --?* && $flags == *" ${1#--} "* ]]; then
            printf -v "${1#--}" 1
        else
            fail "unknown argument $1; see --help"
        fi
        shift
    done
}

# stage_program BINARY DESTINATION: writes a stripped copy of the program, and compiles it first if BINARY is empty. The
# supervisor beside BINARY goes to DESTINATION-supervisor. Sets `program_version`.
stage_program() {
    local binary=$1
    need strip binutils
    if [[ -z $binary ]]; then
        # Cargo looks for its configuration only above the working directory.
        cargo build --config "$root/.cargo/config.toml" --profile dist --locked \
            --manifest-path "$root/node/sandkeeper/Cargo.toml" --target-dir "$target"
        binary=$target/dist/sandkeeper
    fi
    [[ -f $binary && -x $binary ]] || fail "$binary is not a program"
    mkdir -p "$(dirname "$2")"
    strip --remove-section .comment -o "$2" -- "$binary" || fail "$binary is not a program for this machine"
    chmod 755 "$2"
    [[ $("$2" -V) =~ ^sandkeeper\ ([^ ]+)$ ]] || fail "$binary is not Sandkeeper, or does not run on this machine"
    # shellcheck disable=SC2034
    program_version=${BASH_REMATCH[1]}
    stage_supervisor "$(dirname "$(realpath "$binary")")/sandkeeper-supervisor" "$2"
}

stage_supervisor() {
    local build
    [[ -f $1 ]] || fail "$1 is missing; it is built together with the program"
    strip --remove-section .comment -o "$2-supervisor" -- "$1" || fail "$1 is not a program for this machine"
    chmod 755 "$2-supervisor"
    build=$("$2" --version | sed -E 's/^sandkeeper (.*), cluster version.*/\1/')
    [[ $("$2-supervisor" --version) == "sandkeeper-supervisor $build)" ]] || fail "$1 is of another build than the program"
}

# stage_help PREFIX ZSH-DIRECTORY: writes the manual pages and completions of PREFIX/bin/sandkeeper to PREFIX/share.
stage_help() {
    local program=$1/bin/sandkeeper share=$1/share
    mkdir -p "$share"/{man,bash-completion/completions,"zsh/$2",fish/vendor_completions.d}
    "$program" man "$share/man/man1" >&2
    gzip -9n "$share"/man/man1/*.1
    "$program" completion bash >"$share/bash-completion/completions/sandkeeper"
    "$program" completion zsh >"$share/zsh/$2/_sandkeeper"
    "$program" completion fish >"$share/fish/vendor_completions.d/sandkeeper.fish"
}
