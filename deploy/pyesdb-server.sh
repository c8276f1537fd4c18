#!/bin/sh
# pyesdb-server [OPTION...]: runs a single server in a container, without TLS.
# Such a server would admit every client while its database has no token. So this script first adds
# an administrator's token, and writes it to admin.token beside the database.
set -eu
umask 077
file=$(dirname "$PYESDB_DATA_DIR")/admin.token

[ -e "$file" ] || pyesdb store create default --exist-ok >/dev/null
tokens=$(pyesdb access list --json)
if [ -z "$tokens" ]; then
    pyesdb access add admin --may admin >"$file.new"
elif [ -e "$file.new" ]; then # the first start was interrupted, and its token may be lost
    pyesdb access rotate admin >"$file.new"
fi
[ ! -e "$file.new" ] || mv "$file.new" "$file"

exec pyesdb serve --host 0.0.0.0 --insecure --log json "$@"
