#!/bin/sh
# wine-python.sh ARGUMENT...: runs the Windows Python of `make windows` under Wine.
set -eu
home=$(cd "$(dirname "$0")/.." && pwd)/.venv-windows
export WINEPREFIX="$home/wine" WINEDEBUG=-all
# Without this, Wine offers to download .NET and a browser, and adds entries to the desktop's menu.
export WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe,winedbg.exe="
export WINEPATH="Z:$home/python/Scripts;Z:$home/python"
export LC_ALL=C.UTF-8  # for the names of files; the code page of Windows stays 1252
unset PYTHONUTF8 PYTHONIOENCODING PYTHONPATH XDG_STATE_HOME TMPDIR
# Start Wine's services without the caller's pipes, which they would hold while any other stage runs.
# `wineserver` fails if it runs already.
{ wineserver -p10; wine cmd /c exit; } </dev/null >/dev/null 2>&1 || true
exec wine "$home/python/python.exe" "$@"
