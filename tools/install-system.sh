#!/bin/sh
# Installs the Debian packages that the tests need and this machine lacks, as root or through sudo.
set -eu
cd "$(dirname "$0")/.."

missing=""
for program in git openssl curl jq npm chromium strace caddy redis-server; do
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
