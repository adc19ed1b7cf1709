#!/bin/sh
# Start a local cluster, or its stopped nodes: `up.sh [--nodes 3|5] [--dir .kvorum] ...`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster up "$@"
