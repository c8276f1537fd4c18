#!/bin/sh
# Prints the first Python >= 3.15 on the path. PYTHON= on make's command line overrides it.
for name in python3.15 python3 python; do
    path=$(command -v "$name" 2>/dev/null) || continue
    if "$path" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; then
        echo "$path"
        exit 0
    fi
done
