"""Executes commands, most of which are transactions.

The modules, in the order in which a transaction uses them:

    execution.py         runs the commands of an entry one after the other
    transaction_view.py  the records as the current transaction sees and changes them
    checks.py            the conditions that select a branch of the transaction
    unchanged.py         the condition `unchanged_since`
    operations.py        the operations of that branch
    rate_limits.py       the algorithms of the operation `rate_limit`
    revisions.py         lists at a revision, and compaction
    leases.py            the operations on leases, and the keys that are attached to them
    streams.py           the operation `append`, and what remains of an expired stream
    commit.py            writes the changes to the tables, and creates their events

Rules:
- Operations change only the view. A transaction that fails therefore has no effect.
- Results and error messages are stored for retries, so all versions must create the same bytes.
"""
