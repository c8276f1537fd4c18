#!/bin/sh
# install-debian.sh PACKAGE...: installs packages of the distribution, as root or through sudo.
set -eu
if [ "$(id -u)" -eq 0 ]; then
    as_root=""
elif command -v sudo >/dev/null && sudo -n true 2>/dev/null; then
    as_root="sudo"
else
    echo "not installed, and only root can do that: apt-get install $*" >&2
    exit 1
fi
if ! command -v apt-get >/dev/null; then
    echo "no apt-get on this machine: install $* in its own way" >&2
    exit 1
fi
case " $* " in
*" postgresql "*) # it would make a cluster and start it as a service: tests start their own
    $as_root mkdir -p /etc/postgresql-common/createcluster.d
    echo "create_main_cluster = false" |
        $as_root tee /etc/postgresql-common/createcluster.d/no-main-cluster.conf >/dev/null
    ;;
esac
$as_root apt-get update -qq >&2
$as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >&2
case " $* " in
*" redis-server "*) # it has no setting that prevents its service: tests start their own
    $as_root invoke-rc.d redis-server stop >&2
    $as_root update-rc.d redis-server disable >&2
    ;;
esac
