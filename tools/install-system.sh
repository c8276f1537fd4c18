#!/bin/sh
# Installs the Debian packages that the tests need and this machine lacks, as root or through sudo.
set -eu
cd "$(dirname "$0")/.."

# Debian's Node.js is too old, so this script does not install it.
major=$(node --print 'parseInt(process.versions.node)' 2>/dev/null || echo 0)
if [ "$major" -lt 26 ] || ! command -v npm >/dev/null; then
    echo "The checks need Node.js 26 or newer, with npm. Install it from https://nodejs.org, and put it into PATH." >&2
    exit 1
fi

missing=""
for program in git openssl curl jq chromium strace caddy redis-server; do
    command -v $program >/dev/null || missing="$missing $program"
done
command -v haproxy >/dev/null || [ -x /usr/sbin/haproxy ] || missing="$missing haproxy"
command -v nginx >/dev/null || [ -x /usr/sbin/nginx ] || missing="$missing nginx"
command -v pgbouncer >/dev/null || [ -x /usr/sbin/pgbouncer ] || missing="$missing pgbouncer"
# to cut nodes off, which only root can do
[ "$(id -u)" -ne 0 ] || command -v ip >/dev/null || missing="$missing iproute2"
[ -n "$(tools/find-postgresql.sh)" ] || missing="$missing postgresql"
# shellcheck disable=SC2086  # one word for each package
[ -z "$missing" ] || tools/install-debian.sh $missing
