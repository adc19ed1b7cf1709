#!/bin/sh
# Separate nodes of the local cluster from the others (Linux, root): `partition.sh n1|leader ...`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster partition "$@"
