#!/bin/sh
# Remove the nodes with the highest ordinals, one at a time: `scale-down.sh 3 [--release NAME] [-n NAMESPACE] [kubectl's other options]`
# First, the cluster moves the replicas of the member away, and removes it. Then the pod is deleted.
# Its volume remains, but no node will use it again.
#
# The pods of a Helm release stay until you lower its value `replicas`. After `kubectl scale`, Helm 4
# would refuse to change their number, and Argo CD would start them again.
set -eu
. "$(dirname "$0")/common.sh"
is_number "${1:-}" || fail "how many nodes? Usage: scale-down.sh 3 [--release NAME] [-n NAMESPACE]"
target=$1
shift
release=
while [ $# -gt 0 ]; do
    case $1 in
    --release) release=${2:?--release needs a name} && shift ;;
    --release=*) release=${1#*=} ;;
    *) kubectl_options="$kubectl_options $1" ;;
    esac
    shift
done
[ "$target" -ge 1 ] || fail "the last node cannot be removed: to delete the cluster, delete the StatefulSet"

of_helm=$(k get statefulsets --output 'jsonpath={.items[*].spec.selector.matchLabels.app\.kubernetes\.io/instance}' \
    --field-selector metadata.name=kvorum --selector app.kubernetes.io/managed-by=Helm)
if [ "${release:=$of_helm}" ]; then
    stateful_set=$(k get statefulsets --output 'jsonpath={.items[*].metadata.name}' \
        --selector "app.kubernetes.io/name=kvorum,app.kubernetes.io/instance=$release")
    [ "$stateful_set" ] || fail "there is no Helm release $release in this namespace"
fi
look
[ "$target" -le "$current" ] || fail "there are only $current nodes: use scale-up.sh"
warn_of_even "$target"
while [ "$current" -gt "$target" ]; do
    ordinal=$((current - 1))
    known=$(members) || fail "no leader answers: without a leader, no member can be removed"
    # A command in the pod of the removed member would end with its node.
    chosen_pod=$(printf '%s\n' "$known" | awk 'NF > 3 { sub(/\..*/, ""); print }' | sort | head -n 1)
    found=$(member_at "$(address_of "$ordinal")")
    name=${found%% *}
    if [ -n "$name" ]; then
        others_answer "$(address_of "$ordinal")" ||
            fail "$name ($stateful_set-$ordinal) was not removed: without it, no majority would answer"
        on_terminal kvorum member remove "$name" ||
            fail "$name ($stateful_set-$ordinal) was not removed, and its pod stays"
    fi
    if [ -z "$release" ]; then
        k scale statefulset kvorum --current-replicas="$current" --replicas="$ordinal"
        k wait --for=delete "pod/$stateful_set-$ordinal" --timeout=120s
    fi
    say "$stateful_set-$ordinal was removed. Its volume still exists. $(how_to_delete_volume "$ordinal")"
    current=$ordinal
done
if [ "$release" ]; then
    say "now stop the pods: upgrade the release $release with replicas=$target"
else
    remind "$target"
fi
