"""The commands of the group "A cluster on this machine": `kvorum cluster ...`.

    commands.py   the arguments and help texts
    output.py     tables, JSON, and hints about the next steps
    logs.py       prints and follows log files

Rule of this package: it only reads arguments and prints. `kvorum._programs.local_cluster` starts,
changes and stops the nodes.
"""
