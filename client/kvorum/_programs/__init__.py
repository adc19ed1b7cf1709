"""The programs on top of the library, and the code that only they need.

    cli/            the command line, with one package for each group of commands
    cli_base/       options, output and connections for commands, also for those of the node
    importer/       reads the files of `kvorum import`
    apply/          reconciles a cluster with the file of `kvorum apply`
    console/        the web console
    etcd/           the gateway for the API of etcd
    local_cluster/  starts nodes on this machine, also for `kvorum.testing`
    json_lines/     the format of exports
    monitoring/     interprets the status of nodes
    admin/          calls for members, snapshots, users and roles
    advice.py       adapts the advice in error messages for commands and pages

The library never imports this package. Only `kvorum.testing` and the commands of the node do.
"""
