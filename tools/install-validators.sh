#!/bin/sh
# install-validators.sh DIR: installs the programs that the tests of deploy/ need, unless the machine
# has them. Needs Debian and micromamba. Compose and Prometheus go into DIR/bin.
set -eu
target=$(cd "$1" && pwd)

for pair in systemd-analyze:systemd curl:curl ip:iproute2; do
    command -v "${pair%:*}" >/dev/null || "$(dirname "$0")/install-debian.sh" "${pair#*:}"
done

# Debian's docker-compose may be version 1, which does not know today's format.
micromamba create --quiet --yes --prefix "$target/compose" --override-channels --channel conda-forge docker-compose=5.5.1
ln -sf "$target/compose/bin/docker-compose" "$target/bin/docker-compose"

if ! command -v prometheus >/dev/null || ! command -v promtool >/dev/null; then
    # The packages are only unpacked, because an installation would start a service.
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    cd "$folder"
    mkdir -p lists/partial archives/partial
    apt() {
        apt-get -qq -o Dir::State::Lists="$folder/lists" -o Dir::Cache="$folder" \
            -o APT::Sandbox::User="$(id -un)" -o Acquire::Languages=none "$@" >&2
    }
    apt update
    apt download prometheus
    dpkg-deb --extract prometheus_*.deb package
    if [ ! -e package/usr/bin/promtool ]; then # a separate package from Debian 13 on
        apt download promtool
        dpkg-deb --extract promtool_*.deb package
    fi
    install -m 755 package/usr/bin/prometheus package/usr/bin/promtool "$target/bin"
fi
