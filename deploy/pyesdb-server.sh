#!/bin/sh
# pyesdb-server [OPTION...]: runs a single server in a container, without TLS.
# Such a server would admit every client while its database has no token. So it first adds an
# administrator's token, and writes it to admin.token beside the database. With a bucket in
# PYESDB_BACKUP_TO, the restore of a lost volume comes first, and brings back the earlier tokens.
set -eu
umask 077
# A default applies only if the caller omits its option, because pyesdb refuses a second value.
options=" $* "
omits() { case $options in *" $1 "* | *" $1="*) return 1 ;; esac; }
if omits --host; then set -- --host 0.0.0.0 "$@"; fi
if omits --log; then set -- --log json "$@"; fi
if omits --admin-token-file; then
    set -- --admin-token-file "$(dirname "$PYESDB_DATA_DIR")/admin.token" "$@"
fi
exec pyesdb serve --insecure "$@"
