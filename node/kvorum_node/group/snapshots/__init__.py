"""Copies of the whole state of a group: for followers, and for backups.

transfer.py        sends the state to a follower that lags too far behind
stream.py          the header, the chunks and the errors of such a transfer
joined_streams.py  joins the streams of a transfer that was interrupted
received_files.py  turns received files into a state database
reconciliation.py  makes log and state agree after a restart
export.py          streams the state to a backup
incoming.py        turns a state of a backup into a database, on a running node
adoption.py        prepares a state for a restored or a recovered group
revisions.py       chooses the revision at which such a group continues
check.py           verifies the file of a backup
"""
