#!/bin/sh
# other-pythons.sh --prepare 3.12 3.13: only make the environments; the replay of every test run uses
# them (tests/machine/plugin.py).
# other-pythons.sh 3.12 3.13: the tests (without the slow ones, and those of tools and pages) on
# each of these interpreters that this machine has; the absent ones are named. The contract is run on
# the asynchronous half, which is over the other one and closer to what differs between versions.
set -eu
cd "$(dirname "$0")/.."

find_python() {
    for candidate in "python$1" "$HOME"/.pyenv/versions/"$1".*/bin/python /opt/python/"$1"*/bin/python; do
        if "$candidate" -c "import sys; sys.exit('%d.%d' % sys.version_info[:2] != '$1')" 2>/dev/null; then
            echo "$candidate"
            return
        fi
    done
}

prepare=""
if [ "$1" = --prepare ]; then
    prepare=yes
    shift
fi

# they mostly wait for nats-server; `make chaos` runs nodes on each version
without_real_nodes=$(for name in changing_nodes log_server misfits recovery take_over upgrade; do
    echo "--ignore tests/cluster/test_$name.py"
done)

ran="" absent="" newest=""
for version in "$@"; do newest=$version; done
for version in "$@"; do
    python=$(find_python "$version")
    if [ -z "$python" ]; then
        echo "pythons: $version is ABSENT from this machine: not tested"
        absent="$absent $version"
        continue
    fi
    env=.venv-$version
    if [ ! -e "$env/.made" ] || [ requirements/test.txt -nt "$env/.made" ]; then
        tools/make-venv.sh "$python" "$env"
        pip="$env/bin/python -m pip --disable-pip-version-check install --quiet"
        $pip --no-deps --require-hashes -r requirements/test.txt
        $pip --no-deps --no-build-isolation --editable .
        touch "$env/.made"
    fi
    [ -z "$prepare" ] || continue
    echo "pythons: $("$env/bin/python" --version)"
    # between the oldest and the newest one: only what depends on threads, event loops and forks
    tests="tests/contract tests/projections"
    [ "$version" != "$newest" ] || tests="tests $without_real_nodes"
    # shellcheck disable=SC2086  # one word for each folder
    TESTS_KINDS=default TESTS_FACES=async "$env/bin/python" -m pytest -q -n "${JOBS:-2}" --dist loadgroup -m "not stress and not slow" \
        --ignore tests/docs --ignore tests/cli --ignore tests/verify --ignore tests/operations \
        --ignore tests/transfer --ignore tests/tidy --ignore tests/surface $tests
    ran="$ran $version"
done
[ -n "$prepare" ] || echo "pythons: passed on${ran:- none of them}; absent:${absent:- none}"
