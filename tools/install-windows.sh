#!/bin/sh
# install-windows.sh PYTHON: makes .venv-windows, with CPython for Windows from conda-forge, the
# wheels of requirements/windows.txt, and a Wine prefix. PYTHON is this machine's, with pip.
set -eu
cd "$(dirname "$0")/.."
home=$PWD/.venv-windows

if ! command -v micromamba >/dev/null; then
    echo "Install micromamba, which fetches Python for Windows." >&2
    exit 1
fi
command -v wine >/dev/null || tools/install-debian.sh wine wine64
command -v x86_64-w64-mingw32-ld >/dev/null || tools/install-debian.sh binutils-mingw-w64-x86-64
rm -rf "$home"
# This gets 3.15 once conda-forge has it for Windows. Until then the tests run on 3.14, which PyESDB
# does not support: tests/support/windows/sitecustomize.py adds stand-ins for the new types, and
# tools/strip_lazy_imports.py removes the keyword `lazy` from the installed package.
micromamba create --quiet --yes --prefix "$home/python" --platform win-64 \
    --override-channels --channel conda-forge "python>=3.14,<3.16" python-gil pip
version=$(basename "$home"/python/conda-meta/python-3.*.json | cut -d- -f2)
echo "The tests under Wine run on Python $version."
"$1" -m pip --disable-pip-version-check install --quiet --no-compile --no-deps --require-hashes \
    --platform win_amd64 --python-version "$version" --only-binary :all: \
    --target "$home/python/Lib/site-packages" -r requirements/windows.txt
# Wine 8 lacks the library from which Rust gets random bytes, so pydantic could not be imported.
# This one only forwards that function to its older equivalent.
printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$home/random.def"
x86_64-w64-mingw32-ld --shared --entry=0 -o "$home/python/bcryptprimitives.dll" "$home/random.def"
# Wine's default is Windows 7, which Python does not support.
WINEPREFIX=$home/wine WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe=" winecfg -v win10
