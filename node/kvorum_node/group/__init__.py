"""One replicated Raft group: everything between a submitted command and its result.

driver.py                runs the Raft cores, makes their log durable and sends their messages
sync_thread.py           runs the fsyncs of the log; sync_timer.py measures them
group.py                 queues commands, proposes them and answers them
submissions.py           the writes that wait for an answer
read_queue.py            the reads that wait for an answer
timing.py, log_clock.py  ticks and timeouts; the clock for the time stamps of log entries
members.py               the current members; member_changes.py adds and removes them
succession.py            transfers the leadership to a voter that has applied its log
log_limits.py            log compaction: how much of each log to delete
feature_level.py         raises the feature level when all members support it
access_rules.py          commits changes of the users and roles
newest_state.py          waits until a node has applied all committed entries
housekeeping.py          deletes expired records and old history
waste.py                 lets the history give way when its space is needed
eviction.py              deletes records and history near the quota of a namespace that evicts
verifier.py              compares the state of all members
snapshots/               copies the state to followers that lag too far behind, and to backups
catch_up.py              follows a follower from its snapshot until it has caught up
stalled_followers.py     finds followers that do not catch up
group_logger.py          adds role and log position to log lines
"""
