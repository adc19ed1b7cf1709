#!/bin/sh
# Show the status of each node of the local cluster: `status.sh [--json] [--dir .kvorum]`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster status "$@"
