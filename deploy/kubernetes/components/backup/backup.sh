#!/bin/sh
# Save and verify a snapshot of all namespaces, and keep the newest KEEP snapshots: `backup.sh`
# DIRECTORY is their directory, and KVORUM_TARGET the cluster. If a step fails, no snapshot is
# deleted. Snapshots of another cluster always stay: an empty cluster may have replaced a lost one.
set -eu
cd "$DIRECTORY"
name=kvorum-$(date -u +%Y%m%dT%H%M%SZ).snapshot

# A file gets its final name only when it is complete and verified. Delete unfinished files of
# earlier runs.
rm -f -- *.unverified *.unverified.part
kvorum snapshot save "$name.unverified" || {
    echo "If the volume is full, enlarge it or keep fewer backups. It needs room for $((KEEP + 1))." \
        "The values of the chart are backup.storage.size and backup.keep." >&2
    exit 1
}
facts=$(kvorum snapshot verify "$name.unverified" --json)
mv -- "$name.unverified" "$name"

cluster=$(printf '%s\n' "$facts" | sed -n 's/^  "cluster_id": "\(.*\)",$/\1/p')

# The names are sorted by time.
set -- kvorum-????????T??????Z.snapshot
while [ $# -gt "$KEEP" ]; do
    # The header has the ID as text. `verify` would read each kept file completely in every run.
    # With a dot after it, it would be the ID of a restored cluster.
    if head -c 256 -- "$1" | grep -q -- "${cluster:?}[^.]"; then
        rm -- "$1"
        echo "deleted $1"
    else
        echo "kept $1, which is not from the cluster $cluster"
    fi
    shift
done
echo "saved $name"
