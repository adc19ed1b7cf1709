"""The commands of the group "Data".

    reading.py       `kvorum get | list | history`
    writing.py       `kvorum put | add`
    delete.py        `kvorum delete`
    deletions.py     `kvorum deletions`
    expiry.py        `kvorum ttl | touch | persist`
    watch.py         `kvorum watch`
    status.py        `kvorum status`
    usage.py         `kvorum usage`
    transfer.py      `kvorum import | export`
    shell.py         `kvorum shell`
    web_console.py   `kvorum console`

    directory_status.py  `kvorum status` for an embedded store
    entry_view.py    formats entries for terminals and JSON

Rule of this package: output to a terminal is formatted for people, and output to a pipe is the raw
data. Scripts use `--json`.
"""
