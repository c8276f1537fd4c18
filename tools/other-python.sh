#!/bin/sh
# other-python.sh 3.15: prints the path of that version of Python. If the machine has none, it is
# installed from conda-forge into .venv-pythons, which needs micromamba.
set -eu
cd "$(dirname "$0")/.."
own=$PWD/.venv-pythons/$1

for candidate in "python$1" "$HOME"/.pyenv/versions/"$1".*/bin/python /opt/python/"$1"*/bin/python "$own/bin/python"; do
    if "$candidate" -c "import sys; sys.exit('%d.%d' % sys.version_info[:2] != '$1')" 2>/dev/null; then
        echo "$candidate"
        exit 0
    fi
done
if ! command -v micromamba >/dev/null; then
    echo "Python $1 was not found: put python$1 into PATH, or install micromamba, which fetches it." >&2
    exit 1
fi
micromamba create --quiet --yes --prefix "$own" --override-channels --channel conda-forge "python=$1" >&2
echo "$own/bin/python"
