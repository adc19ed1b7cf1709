"""Options, output and connections for cli/, importer/, apply/ and the commands of the node.

    root.py              the root command, and the message for an error
    negative_numbers.py  lets a negative number be an argument
    options.py           options and exit statuses that several groups share
    option_names.py      the names and variables of --target and --namespace
    durations.py         options for durations
    paths.py             options for directories, and files to read
    console.py           stdout and stderr, and tables for terminals and pipes
    text.py              decodes text from files and pipes
    snapshot_view.py     the contents of a snapshot file, and progress bars

    store.py             connects a command to its target
    following.py         runs commands that print until they are stopped
    completion.py        completes arguments with names from the store
    namespace_option.py  the option --namespace
    namespace_settings.py  parses the history and the quota of a namespace
    namespace_view.py    formats namespaces and their placement for tables and JSON
    infer_value.py       converts text without a type to a value
    mistakes.py          recognizes wildcards and placeholders in prefixes and tokens
    node_view.py         formats the status of nodes for tables and JSON
    transfer_view.py     shows replicas that are catching up, also while a command waits
    membership.py        options and messages about membership changes
    part_file.py         writes output files, which are either complete or absent
    partitions.py        the option --foreign
    progress.py          shows how many records a command has processed

Rules of this package: it imports none of these four. The commands of the node use only the first
group of modules. Therefore, these import only each other and the base that client and node share.
"""
