#!/bin/sh
# Apply an overlay to a running cluster: `update.sh OVERLAY [-n NAMESPACE] [kubectl's other options]`
#
# Kubernetes replaces the pods one at a time, from the last to the first. Pods that are unavailable when the update starts are an
# exception: some versions replace all of them at once, others none of them. So all pods must be available before the update. Only
# the last one may be unavailable, because an update that has broken it can be reverted with this script.
set -eu
. "$(dirname "$0")/common.sh"
[ $# -ge 1 ] && [ -d "$1" ] || fail "no such overlay: ${1:-}. Usage: update.sh OVERLAY [-n NAMESPACE]"
overlay=$1
shift
kubectl_options=$*

# Wait until all pods are available, which is some seconds after they are ready. Sets `broken` to the last pod if it is not ready.
wait_for_available_pods() {
    last=kvorum-$((current - 1))
    begin_wait
    said=
    while :; do
        ready=$(k get pod "$last" --ignore-not-found --output 'jsonpath={.status.conditions[?(@.type=="Ready")].status}')
        if [ "$ready" = True ]; then broken='' needed=$current; else broken=$last needed=$((current - 1)); fi
        available=$(k get statefulset kvorum --output 'jsonpath={.status.availableReplicas}')
        [ "${available:-0}" -lt "$needed" ] || return 0
        [ "$said" ] || say "waiting until all pods are available: ${available:-0} of $current are"
        said=yes
        may_wait ||
            fail "nothing is changed: after $TIMEOUT_SECONDS s, ${available:-0} of $current pods are available. TIMEOUT_SECONDS sets this time"
        sleep 1
    done
}

# Wait until Kubernetes has replaced all pods. A node that needs a snapshot is not ready for a long time.
wait_for_rollout() {
    begin_wait
    said='' updated=0
    until state=$(k rollout status statefulset kvorum --timeout="${LOOK_SECONDS}s" 2>&1); do
        # An error before the rollout was seen, such as a missing permission, would not end by itself.
        case $state in
        *'aiting for'* | *'deadline exceeded'*) ;;
        *) [ "$said" ] || fail "the overlay is applied, but kubectl cannot follow the update: $state" ;;
        esac
        # The last line of kubectl is its timeout, and the line before it is the newest state.
        state=$(printf '%s\n' "$state" | tail -n 2 | head -n 1)
        [ "$state" = "$said" ] || printf '%s\n' "$state"
        # A pod that keeps crashing changes the state too, but not the number of updated pods.
        now_updated=$(k get statefulset kvorum --output 'jsonpath={.status.updatedReplicas}') || :
        if [ "${now_updated:-0}" -gt "$updated" ]; then
            updated=$now_updated
            note_progress
        fi
        said=$state
        may_wait || fail "the update has not ended after $TIMEOUT_SECONDS s: see kubectl get pods, or set TIMEOUT_SECONDS"
        sleep 1
    done
    printf '%s\n' "$state"
}

# Fail if the nodes cannot be restarted one at a time with the TLS mode `new`.
refuse_unless_nodes_can_restart() {
    settings=$(in_cluster env) || fail "nothing is changed"
    running=$(tls_mode "$settings")
    case $running-$new in
    off-required | required-off)
        fail "nothing is changed: TLS is $running, but $overlay has $new. First update to KVORUM_TLS=optional: docs/operations/security.md"
        ;;
    esac
    down=$(silent) || fail "no leader answers: an update would not help, and nothing is changed"
    [ -z "$down" ] || [ "$down" = "$(address_of $((current - 1)))" ] ||
        fail "nothing is changed: an update would restart kvorum-$((current - 1)), but other nodes do not answer: $down"
}

look
wanted=$(k apply --kustomize "$overlay" --dry-run=server \
    --output 'jsonpath={.items[?(@.kind=="StatefulSet")].spec.replicas}') || fail "nothing is changed"
[ "$wanted" = "$current" ] ||
    fail "there are $current nodes, but $overlay has $wanted: use scale-up.sh or scale-down.sh, or set replicas: $current in the overlay"
rendered=$(k kustomize "$overlay") || fail "nothing is changed"
new=$(tls_mode "$rendered")
[ "$new" = off ] || k get secret kvorum-certificates --output name >/dev/null ||
    fail "nothing is changed: there is no Secret kvorum-certificates. docs/operations/kustomize.md explains how to create it"
# A single node that does not answer has no majority to lose, and the update may repair it.
if [ "$current" -ne 1 ] || members >/dev/null 2>&1; then refuse_unless_nodes_can_restart; fi
wait_for_available_pods
k apply --kustomize "$overlay"
# Kubernetes 1.35.0 to 1.35.3 does not replace an unavailable pod itself.
[ -z "$broken" ] || k delete pod "$broken" --ignore-not-found --wait=false
wait_for_rollout
wait_for_all
