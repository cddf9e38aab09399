#!/bin/bash
# Usage: run.sh PYTHON --node=GLIMPSE --keystone=PYTHON --old-clients=PYTHON --basetemp=DIRECTORY [PYTEST OPTION...]
#
# Runs the tests in new namespaces, so that their ports, mounts and processes end with them. Needs root. The first
# PYTHON has Nova and Cinder, the second Keystone, and the third Nova and Cinder of 2025.2. pytest empties DIRECTORY, and
# leaves the logs there.
set -euo pipefail
here=$(dirname "$(realpath "$0")")

exec env -i PATH="$PATH:/usr/sbin" LC_ALL=C.UTF-8 PYTHONDONTWRITEBYTECODE=1 \
    setpriv --pdeathsig KILL unshare --pid --kill-child --mount-proc --net "$1" -m pytest "$here" "${@:2}"
