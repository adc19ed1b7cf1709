#!/bin/sh
# Remove a node from the local cluster permanently: `remove.sh n1 [--keep-data]`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster remove "$@"
