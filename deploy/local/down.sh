#!/bin/sh
# Stop the local cluster; --wipe also deletes its data: `down.sh [--wipe]`
# Runs $KVORUM, or else the `kvorum` on the PATH, or else that in the .venv of this checkout.
set -eu
PATH="$PATH:$(dirname "$0")/../../.venv/bin"
exec "${KVORUM:-kvorum}" cluster down "$@"
