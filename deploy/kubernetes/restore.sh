#!/bin/sh
# Create a cluster with the content of a snapshot: `restore.sh FILE [-n NAMESPACE] [kubectl's other options]`
# Use it instead of init.sh, with new pods and volumes. A damaged file is refused.
# The volume of kvorum-0 needs room for all data. The other pods then get their replicas from it.
# RESTORE_OPTIONS has further options of `kvorum snapshot restore`, such as --reset-clock.
set -eu
. "$(dirname "$0")/common.sh"
[ $# -ge 1 ] && [ -f "$1" ] || fail "no such file: ${1:-}. Usage: restore.sh FILE [-n NAMESPACE]"
file=$1
shift
kubectl_options=$*

look
refuse_unless_all_is_new
warnings=$(mktemp)
trap 'rm -f "$warnings"' EXIT
# shellcheck disable=SC2086 # the options are several words
printed=$(k exec --stdin kvorum-0 --container kvorum -- kvorum snapshot restore - ${RESTORE_OPTIONS:-} <"$file" 2>"$warnings") ||
    fail "$(cat "$warnings")"
# The other lines explain how to start a node, but the node of the pod is running.
printf '%s\n' "$printed" | head -n 1
sed '/^The cluster uses TLS/,/security\.md/d' "$warnings" >&2
create_administrator
wait_for_all
