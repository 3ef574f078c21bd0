#!/usr/bin/env bash
# Tests the oldest and the newest supported Celery. Each runs our own tests of tiflow.celery, and Celery's integration
# tests both with a Celery worker and on tiflow. Arguments go to the pytest of the integration tests.
set -euo pipefail
cd "$(dirname "$0")/.."
unset PYTHONDONTWRITEBYTECODE # each process would compile Celery and Django again

scratch=$(mktemp -d /var/tmp/tiflow-celery-XXXXXX)
trap 'rm -rf "$scratch"' EXIT

install() { # DIRECTORY RESOLUTION
    local python=$1/bin/python supported version
    local pip=(.venv/bin/uv pip install --quiet --python "$python")
    supported=$(sed -n 's/^celery = \["celery\([^"]*\)".*/\1/p' pyproject.toml)
    .venv/bin/uv venv --quiet --python .venv/bin/python "$1"
    "${pip[@]}" --resolution "$2" "celery[redis]$supported" "kombu>=5" # the newest kombu refuses an old redis
    version=$("$python" -c 'import celery; print(celery.__version__)')
    grep -oE '^(django|django-celery-results|gevent|hypothesis|pydantic|pytest|pytest-asyncio|sentry-sdk)==[^\]+' \
        requirements-dev.lock | "${pip[@]}" -r - -r pyproject.toml "celery==$version" pytest-timeout==2.4.0
    "${pip[@]}" pytest-subtests==0.15.0 # the tests of Celery 5.5 import it
    "$python" scripts/register-checkout.py

    .venv/bin/python -m pip --disable-pip-version-check --quiet download --no-deps --no-binary celery --dest "$1" \
        "celery==$version"
    mkdir "$1/source"
    tar --extract --file "$1/celery-$version.tar.gz" --directory "$1/source" --strip-components 1
    echo "The ${1##*/} Celery is $version."
}

run() { # END NAME ARGUMENT...
    local log=$scratch/$1-$2.log result=passed
    "$scratch/$1/bin/python" "${@:3}" </dev/null >"$log" 2>&1 || result=FAILED
    cat "$log" >&2
    echo "$result  $1 Celery: $2" >>"$scratch/results"
}

our_tests() { # END
    run "$1" our-tests -m pytest -q --tiers=1,2,3 tests/unit/celery tests/system/celery_apps
}

half() { # HALF END WORKER ARGUMENT...
    run "$2" "$1-on-$3" -m tests.system.celery_suite "$scratch/$2/source" "$3" "$1" -ra --tb=short --durations=5 "${@:4}"
}

suite() { # END WORKER ARGUMENT...
    half chords "$@" | half others "$@"
}

install "$scratch/oldest" lowest-direct
install "$scratch/newest" highest
# The pipes in this script carry nothing: they start several runs at once, and Ctrl-C ends them all.
# Our tests keep the cores busy, so they end before the suite begins, which mostly sleeps but has short timeouts.
our_tests oldest | our_tests newest
suite oldest celery "$@" | suite oldest tiflow "$@" | suite newest celery "$@" | suite newest tiflow "$@"
cat "$scratch/results"
! grep -q ^FAILED "$scratch/results"
