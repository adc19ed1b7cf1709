"""The commands that run a node or work on its data directory.

    node.py          `kvorum node`
    init.py          `kvorum init`, and the output of all commands that create a cluster
    recover.py       `kvorum recover`
    set_address.py   `kvorum member set-address`
    snapshot.py      `kvorum snapshot verify | restore`, and backups of embedded stores

    settings.py      collects the settings of a node, and explains errors in them
    generated/       the options of `kvorum node`, from config.py

kvorum/_programs/cli/nodes/node_commands.py passes the commands to the command line.

Rules of this package:

- Besides the shared base, it imports only the modules for options and output in
  kvorum/_programs/cli_base/.
- A command imports the rest of the node inside its function. `kvorum --help` must be fast, and must
  work without the extra `node`.
"""
