# Checks out $REFERENCE of $URL for `Host::check_out`, in the directory $TARGET. It needs only Git and a POSIX shell.
# $COMMIT is set if the reference is a commit's hash, and $SUBMODULES if submodules are wanted.
set -euf
command -v git >/dev/null || { echo "the agent's host has no git in /usr; install it, or use RUN git clone"; exit 1; }

hash=${COMMIT:-} name=
if [ -z "$hash" ]; then
    wanted=${REFERENCE:-HEAD}
    listed=$(git ls-remote --symref -- "$URL" "$wanted")
    # A branch takes precedence over a tag.
    for candidate in "$wanted" "refs/$wanted" "refs/heads/$wanted" "refs/tags/$wanted"; do
        # Each line is "HASH NAME", or "ref: TARGET NAME" before that of a symbolic reference.
        set -- $listed
        while [ $# -ge 2 ]; do
            if [ "$1" = ref: ]; then
                [ "$3" != "$candidate" ] || name=$2
                shift
            elif [ "$2" = "$candidate" ]; then
                hash=$1 name=${name:-$2}
                break 2
            fi
            shift 2
        done
    done
    [ -n "$hash" ] || { echo "the repository has no branch or tag $wanted; a commit needs its full hash"; exit 1; }
fi

[ ${#hash} != 64 ] || export GIT_DEFAULT_HASH=sha256
git -c init.defaultBranch=master init -q "$TARGET/tree"
cd "$TARGET/tree"
git remote add origin -- "$URL"
# Some servers offer neither shallow fetches nor commits by their hash.
if [ -n "$name" ]; then
    git fetch -qu --depth=1 -- origin "$name:$name" 2>/dev/null || git fetch -qu -- origin "$name:$name"
    hash=$(git rev-parse FETCH_HEAD)
else
    git fetch -q --depth=1 origin "$hash" 2>/dev/null || git fetch -q --tags origin
fi
git checkout -qf --detach "$hash^{commit}"
if [ -n "${SUBMODULES:-}" ] && [ -f .gitmodules ]; then
    git submodule -q update --init --recursive --depth=1 2>/dev/null || git submodule -q update --init --recursive
fi
git rev-parse "$hash" HEAD >../commit
