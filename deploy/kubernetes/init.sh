#!/bin/sh
# Create a cluster: `init.sh [-n NAMESPACE] [kubectl's other options]`
# All pods must be running. kvorum-0 becomes the first member, and the others join automatically.
# With TLS, this also enables access control, and stores the token of an administrator in the Secret
# kvorum-admin.
set -eu
. "$(dirname "$0")/common.sh"
kubectl_options=$*

look
refuse_unless_all_is_new
# Without --json, it explains how to start a node, but the node of the pod is running.
in_pod kvorum-0 kvorum init --json >/dev/null
say "kvorum-0 is the first member of the new cluster"
create_administrator
wait_for_all
