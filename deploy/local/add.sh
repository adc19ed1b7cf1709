#!/bin/sh
# Add a node to the local cluster, and wait until it is a voter: `add.sh [--json]`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster add "$@"
