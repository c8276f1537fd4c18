#!/bin/sh
# pyesdb-server [OPTION...]: runs a single server in a container, without TLS.
# Such a server would admit every client while its database has no token. So it first adds an
# administrator's token, and writes it to admin.token beside the database. With --restore-if-empty
# or PYESDB_RESTORE_IF_EMPTY=true, the restore comes first, and brings back the earlier tokens.
set -eu
umask 077
exec pyesdb serve --host 0.0.0.0 --insecure --log json \
    --admin-token-file "$(dirname "$PYESDB_DATA_DIR")/admin.token" "$@"
