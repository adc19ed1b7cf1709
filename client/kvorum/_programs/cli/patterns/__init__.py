"""The commands of the group "Patterns", such as those for queues, streams, flags and locks.

Rule of this package: it only reads arguments and prints. `kvorum.patterns` does the work.
`kvorum lock run` also supervises processes, in locked_command.py and
_base/platform/process_supervisor.py.
"""
