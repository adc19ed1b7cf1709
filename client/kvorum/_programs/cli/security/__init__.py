"""The commands of the group "Security".

    certs.py    `kvorum certs ...`: creates and renews certificates, without a cluster
    access.py   `kvorum auth | role | user | token`: changes the access rules of a running cluster

Rule of this package: it only reads arguments and prints. `kvorum._base.security.certificates` and
`kvorum._programs.admin.access` do the work.
"""
