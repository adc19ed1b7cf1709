#!/bin/sh
# Restart a node of the local cluster, or start it if it is stopped: `restart.sh n1|leader`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster restart "$@"
