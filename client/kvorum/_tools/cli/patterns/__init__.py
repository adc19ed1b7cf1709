"""The commands of the group "Patterns": queues, flags, locks, rate limits, sessions and caches.

Rule of this package: it only reads arguments and prints. `kvorum.patterns` does the work.
`kvorum lock run` also supervises processes, in locked_command.py and _base/platform/guard.py.
"""
