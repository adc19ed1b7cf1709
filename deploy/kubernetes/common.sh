# shellcheck shell=sh
#
# Functions for init.sh, restore.sh, scale-up.sh, scale-down.sh and update.sh. These scripts only
# combine kubectl, which changes pods, and `kvorum` in a pod, which changes members. They never
# override a refusal of either.
#
# After an interruption, a script can be run again. It continues from the current state of the
# cluster.

# The timeout for a new node to become a voter. It has to copy all data first.
: "${TIMEOUT_SECONDS:=1800}"

# The options for kubectl: all arguments that are not for the script itself.
kubectl_options=

# Only a Helm release can have another name.
stateful_set=kvorum

say() {
    echo "${0##*/}: $*" >&2
}

fail() {
    say "$@"
    exit 1
}

k() {
    # shellcheck disable=SC2086 # names of namespaces and contexts have no spaces
    kubectl $kubectl_options "$@"
}

# in_pod POD COMMAND...
in_pod() {
    pod=$1
    shift
    k exec "$pod" --container kvorum -- "$@"
}

# Run a command in `chosen_pod`, or in any pod. The command finds the cluster by its Service.
in_cluster() {
    in_pod "${chosen_pod:-statefulset/$stateful_set}" "$@"
}

address_of() {
    echo "$stateful_set-$1.$stateful_set-peers.$namespace.svc:7100"
}

# Read the namespace and the number of nodes. Fails if there is no StatefulSet.
look() {
    found=$(k get statefulset "$stateful_set" --output 'jsonpath={.metadata.namespace} {.spec.replicas}') ||
        fail "there is no StatefulSet $stateful_set in this namespace"
    namespace=${found% *}
    current=${found#* }
}

# Print ADDRESS KIND NAME ROLE of each member, one per line. ROLE is missing if the member does not
# answer. Fails without a leader.
members() {
    listing=$(in_cluster kvorum member list --json) || return 1
    case $listing in
    *'"leader": null'*) return 1 ;;
    esac
    printf '%s\n' "$listing" | awk -F'"' '
        $2 == "name" { name = $4 }
        $2 == "address" { address = $4 }
        $2 == "kind" { kind = $4 }
        $2 == "role" { print address, kind, name, $4 }'
}

# The output of `members` for the functions below. Each listing starts a process in a pod.
known=

# member_at ADDRESS: print the name and the kind of the member, such as `n4 learner`, or nothing if
# no member has the address.
member_at() {
    printf '%s\n' "$known" | awk -v wanted="$1" '$1 == wanted { print $3, $2 }'
}

# others_answer ADDRESS: succeed if a majority of the voters would still answer without the one at
# ADDRESS. The leader checks the same, but it also counts nodes that have failed only a moment ago.
others_answer() {
    printf '%s\n' "$known" | awk -v leaving="$1" '
        $2 == "voter" && $1 != leaving { voters++; answering += (NF > 3) }
        END { exit !(2 * answering > voters) }'
}

# Print the addresses of the voters that do not answer, one per line. Fails without a leader.
silent() {
    found=$(members) || return 1
    printf '%s\n' "$found" | awk '$2 == "voter" && NF == 3 { print $1 }'
}

# wait_for_voter ORDINAL: the cluster is not asked if its last listing already has this voter.
wait_for_voter() {
    deadline=$(($(date +%s) + TIMEOUT_SECONDS))
    said=
    while :; do
        state=$(member_at "$(address_of "$1")")
        if [ "${state#* }" != voter ]; then
            # Errors are expected until there is a leader. They are printed if it takes too long.
            state="waiting for a leader"
            if known=$(members 2>/dev/null); then state=$(member_at "$(address_of "$1")"); fi
        fi
        case ${state:=no member yet} in
        *' voter')
            say "kvorum-$1 is ${state% *}, a voter"
            return
            ;;
        "$said") ;;
        *) say "kvorum-$1: $state" ;;
        esac
        said=$state
        [ "$(date +%s)" -lt "$deadline" ] || {
            members >/dev/null || :
            fail "kvorum-$1 is not a voter after $TIMEOUT_SECONDS s ($state): see kubectl logs kvorum-$1"
        }
        sleep 1
    done
}

# look_at_volume ORDINAL: print `used` if the volume belongs to a node, otherwise `new`. Waits until
# the pod runs.
look_at_volume() {
    deadline=$(($(date +%s) + TIMEOUT_SECONDS))
    said=
    # shellcheck disable=SC2016 # expanded in the pod
    until in_pod "kvorum-$1" sh -c 'if [ -e "$KVORUM_DATA_DIR/kvorum.json" ]; then echo used; else echo new; fi' 2>/dev/null; do
        [ "$(date +%s)" -lt "$deadline" ] ||
            fail "kvorum-$1 does not run. All pods must run, so that this script can find an existing cluster"
        [ "$said" ] || say "kvorum-$1 does not run yet"
        said=yes
        sleep 1
    done
}

# Fail if there may already be a cluster: all pods must run, and no volume may belong to a node.
refuse_unless_all_is_new() {
    ordinal=0
    while [ "$ordinal" -lt "$current" ]; do
        found=$(look_at_volume "$ordinal") || exit 1
        [ "$found" = new ] ||
            fail "kvorum-$ordinal already belongs to a cluster: no new cluster is created"
        ordinal=$((ordinal + 1))
    done
    claims=$(k get persistentvolumeclaims --output name) || exit 1
    for claim in $claims; do
        ordinal=${claim##*/data-kvorum-}
        case $ordinal in
        *[!0-9]*) ;;
        *) [ "$ordinal" -lt "$current" ] || fail "$claim belongs to an earlier cluster, and may have the only copy of its data: use another namespace, or delete it if you do not need the data" ;;
        esac
    done
}

wait_for_all() {
    ordinal=0
    while [ "$ordinal" -lt "$current" ]; do
        wait_for_voter "$ordinal"
        ordinal=$((ordinal + 1))
    done
    in_cluster kvorum member list
}

# tls_mode SETTINGS: print off, optional or required. SETTINGS has lines like `NAME=VALUE` or
# `NAME: VALUE`.
tls_mode() {
    case $(printf '%s\n' "$1" | sed -n 's/^ *KVORUM_TLS[=:] *"*\([a-z]*\).*/\1/p') in
    off) echo off ;;
    optional) echo optional ;;
    *) if printf '%s\n' "$1" | grep -q '^ *KVORUM_TLS_CERT[=:] *.'; then echo required; else echo off; fi ;;
    esac
}

# If TLS is required, enable access control, and store the token of the administrator `admin` in the
# Secret kvorum-admin.
create_administrator() {
    settings=$(in_pod kvorum-0 env) || exit 1
    [ "$(tls_mode "$settings")" = required ] || return 0
    token=$(in_pod kvorum-0 kvorum auth enable --admin admin) || exit 1
    k delete secret kvorum-admin --ignore-not-found
    printf %s "$token" | k create secret generic kvorum-admin --from-file=token=/dev/stdin ||
        fail "there is no Secret kvorum-admin: docs/operations/kustomize.md explains how to create it"
}

# how_to_delete_volume ORDINAL: a member that was removed by force may have had the newest data.
how_to_delete_volume() {
    echo "When all namespaces have a leader and you have checked their data, delete it:" \
        "kubectl delete persistentvolumeclaim data-$stateful_set-$1"
}

remind() {
    say "now set replicas: $1 in your overlay. Otherwise, the next update changes the number of pods, and may stop voters"
}

is_number() {
    case $1 in
    '' | *[!0-9]*) return 1 ;;
    esac
}

warn_of_even() {
    [ $(($1 % 2)) -eq 1 ] || say "$1 nodes tolerate the loss of $((($1 - 1) / 2)), the same as $(($1 - 1)) nodes: use an odd number"
}
