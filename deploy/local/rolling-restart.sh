#!/bin/sh
# Restart all nodes of the local cluster, one at a time, the leader last: `rolling-restart.sh`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster rolling-restart "$@"
