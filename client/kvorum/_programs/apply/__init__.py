"""Gives a cluster the namespaces, roles and users that a file declares.

    declaration.py        reads and checks the file of `kvorum apply`
    access_plan.py        computes the roles and users that follow from this file
    reconciliation.py     changes a cluster so that it matches this file
    applied_entries.py    records in the cluster which parts of this file are applied

The command is in _programs/cli/nodes/apply.py.
"""
