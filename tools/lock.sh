#!/bin/sh
# Writes requirements/*.txt: every dependency pinned with hashes, for all platforms,
# without index lines. Run by `make lock`; `make lock UPGRADE=--upgrade` moves to newer releases.
set -eu
cd "$(dirname "$0")/.."
uv=${UV:-.venv/bin/uv}
python="--universal --python-version 3.15"
lock() {
    out=$1
    shift
    # shellcheck disable=SC2086  # both variables are lists of flags
    "$uv" pip compile --quiet $python --generate-hashes \
        --no-emit-index-url --no-emit-find-links --no-header --no-annotate ${UPGRADE:-} \
        --output-file "requirements/$out.txt" "$@"
    echo "requirements/$out.txt"
}
# The widest first: the narrower ones are constrained to the same versions.
lock check pyproject.toml requirements/build.in requirements/test.in requirements/check.in
lock test -c requirements/check.txt pyproject.toml requirements/build.in requirements/test.in
# The demo uses no TLS, and cryptography has no wheel for Intel Macs.
lock run -c requirements/check.txt pyproject.toml --extra server requirements/build.in \
    --no-emit-package cryptography --no-emit-package cffi --no-emit-package pycparser
lock package -c requirements/check.txt pyproject.toml
lock bench -c requirements/check.txt pyproject.toml --extra cluster requirements/build.in requirements/bench.in
lock kurrent -c requirements/check.txt pyproject.toml --extra kurrent --extra kurrent-import
lock encryption --no-deps requirements/encryption.in
lock demo -c requirements/check.txt --no-deps requirements/demo.in
lock generator --no-deps requirements/generator.in
lock deploy requirements/deploy.in
lock lock requirements/lock.in
lock lowest --resolution lowest-direct pyproject.toml --extra eventsourcing \
    --extra postgres --extra sqlalchemy --extra django --extra backup --extra client --extra server \
    --extra cluster --extra cluster-init --extra mcp --extra kurrent --extra kurrent-import requirements/lowest.in
# Not universal: pip evaluates markers for the machine that it runs on, also with --platform.
python="--python-platform windows --python-version 3.15"
lock windows -c requirements/check.txt pyproject.toml --extra server --extra backup requirements/windows.in
npm_command=install
[ "${UPGRADE:-}" != --upgrade ] || npm_command=update
npm $npm_command --silent --prefix requirements --package-lock-only --omit-lockfile-registry-resolved
echo "requirements/package-lock.json"
