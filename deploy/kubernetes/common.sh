# shellcheck shell=sh
#
# Functions for init.sh, restore.sh, scale-up.sh, scale-down.sh and update.sh. These scripts only
# combine kubectl, which changes pods, and `kvorum` in a pod, which changes members. They never
# override a refusal of either.
#
# After an interruption, a script can be run again. It continues from the current state of the
# cluster.

# The timeout of each wait. The default does not end while the cluster copies data, nor within
# GRACE_SECONDS after that. A timeout that the caller has set is a fixed limit.
fixed_timeout=${TIMEOUT_SECONDS:-}
: "${TIMEOUT_SECONDS:=1800}"
GRACE_SECONDS=300
# How often a wait asks for the transfers. Each question starts a process in a pod.
LOOK_SECONDS=10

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

# Like `in_cluster`, but pass the terminal on, if there is one, so that the command shows progress.
# In the background, as under `timeout`, the system would stop kubectl when it takes the terminal.
on_terminal() {
    if [ -t 0 ] && [ -t 1 ] && [ -t 2 ] && ps -o stat= -p $$ 2>/dev/null | grep -q +; then
        k exec --stdin --tty "${chosen_pod:-statefulset/$stateful_set}" --container kvorum -- "$@"
    else
        in_cluster "$@"
    fi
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

# listing ARGUMENT...: run listings.py in a pod.
listing() {
    in_cluster python -c "$(cat "$(dirname "$0")/listings.py")" "$@"
}

# Print ADDRESS KIND NAME ROLE of each member, one per line. ROLE is missing if the member does not
# answer. Fails without a leader.
members() {
    listing members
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

# transfers [MEMBER]: print a line with a progress bar for each transfer that advances, and a line
# that begins with `!` for each obstacle.
transfers() {
    listing transfers "${1:-}" 2>/dev/null || true
}

begin_wait() {
    looked_at=$(date +%s)
    deadline=$((looked_at + TIMEOUT_SECONDS))
    explained=
}

note_progress() {
    extended=$(($(date +%s) + GRACE_SECONDS))
    if [ -z "$fixed_timeout" ] && [ "$extended" -gt "$deadline" ]; then deadline=$extended; fi
}

# may_wait [MEMBER]: succeed until the deadline, which transfers to the member, or to any member,
# postpone. Shows the transfers on a terminal, and prints the first obstacle.
may_wait() {
    if [ "$(date +%s)" -ge $((looked_at + LOOK_SECONDS)) ]; then
        looked_at=$(date +%s)
        lines=$(transfers "${1:-}")
        if bars=$(printf '%s\n' "$lines" | grep '^\['); then
            note_progress
            if [ -t 2 ]; then printf '%s\n' "$bars" >&2; fi
        fi
        if [ -z "$explained" ]; then
            explained=$(printf '%s\n' "$lines" | sed -n 's/^!//p' | head -n 1)
            [ -z "$explained" ] || say "$explained"
        fi
    fi
    [ "$(date +%s)" -lt "$deadline" ]
}

# wait_for_voter ORDINAL: the cluster is not asked if its last listing already has this voter.
wait_for_voter() {
    begin_wait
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
        may_wait "${state%% *}" || {
            members >/dev/null || :
            fail "kvorum-$1 is not a voter after $TIMEOUT_SECONDS s ($state): see kubectl logs kvorum-$1, or set TIMEOUT_SECONDS"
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
            fail "kvorum-$1 does not run. All pods must run, so that this script can find an existing cluster. TIMEOUT_SECONDS sets how long it waits"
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

# The waiting pods have asked for the Service before it had an address, and CoreDNS remembers that
# answer for 30 s. This waits for a minute at most, and leaves any error to the next command.
wait_for_service() {
    deadline=$(($(date +%s) + (TIMEOUT_SECONDS < 60 ? TIMEOUT_SECONDS : 60)))
    said=
    until in_pod kvorum-0 kvorum member list >/dev/null 2>&1; do
        [ "$(date +%s)" -lt "$deadline" ] || return 0
        [ "$said" ] || say "kvorum-0 does not answer yet"
        said=yes
        sleep 1
    done
}

# If TLS is required, enable access control, and store the token of the administrator `admin` in the
# Secret kvorum-admin.
create_administrator() {
    settings=$(in_pod kvorum-0 env) || exit 1
    [ "$(tls_mode "$settings")" = required ] || return 0
    wait_for_service
    token=$(in_pod kvorum-0 kvorum auth enable --admin admin) || exit 1
    k delete secret kvorum-admin --ignore-not-found
    printf %s "$token" | k create secret generic kvorum-admin --from-file=token=/dev/stdin ||
        fail "there is no Secret kvorum-admin: deploy/kubernetes/README.md explains how to create it"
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
