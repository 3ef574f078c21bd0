# Runs the first two tiers of tests. See docs/contributing/tests.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      # Ubuntu restricts user namespaces by default, and the sandbox of an executor without root needs them.
      - name: Allow unprivileged user namespaces
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0

      # The tests run in Debian 12, because Ubuntu 24.04 packages Chromium only as a snap, and has no package with the
      # test suite of Python 3.11. We start the container ourselves, because the `container` key of a job would
      # expose the runner's Docker socket to the tests.
      #
      # --privileged  The tests mount file systems, create namespaces, and run podman.
      # --init        The tests kill processes, and PID 1 must reap their orphans.
      # --volume      A nested podman cannot keep its images on the overlay file system of the container.
      # cp            The copy belongs to root, and git refuses a repository that belongs to another user.
      - name: Run .ci/run
        run: |
          docker run --rm --privileged --init --shm-size 2g --env LANG=C.UTF-8 --env GITHUB_ACTIONS \
            --volume /tmp --volume /var/tmp --volume "$PWD:/checkout:ro" \
            buildpack-deps:bookworm bash -euc '
              apt-get update -qq
              DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends python3-venv
              cp -r /checkout /srv/tiflow
              exec /srv/tiflow/.ci/run
            '
