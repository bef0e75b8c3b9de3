#!/usr/bin/env bash
# Creates a virtual environment under DIR for each lock file beside this script.
#
#   install.sh DIR
#
# Harbor needs Python 3.12, and Debian 12 has 3.11. Without a newer one on PATH, this installs conda-forge's.
set -euo pipefail
directory=${1:?usage: install.sh DIR}

# uv installs these 280 packages in seconds, where pip takes minutes. The tests build the wheel with hatchling.
[[ -x $directory/uv/bin/pip ]] || python3 -m venv "$directory/uv"
"$directory/uv/bin/pip" install --quiet --disable-pip-version-check uv==0.13.15 hatchling==1.27.0
uv() { "$directory/uv/bin/uv" --quiet --no-python-downloads "$@"; }

PATH=$PATH:$directory/python/bin
if ! uv python find --system 3.12 >/dev/null 2>&1; then
    micromamba create -y -q -p "$directory/python" -c conda-forge python=3.12
fi
for lock in "$(dirname "$0")"/*.txt; do
    venv=$directory/$(basename "$lock" .txt)
    [[ -x $venv/bin/python ]] || uv venv --python 3.12 "$venv"
    uv pip sync --python "$venv" "$lock"
done
# Its grader needs only `requests`, while the package depends on PyTorch.
uv pip install --python "$directory/clients" --no-deps verl==0.10.0
