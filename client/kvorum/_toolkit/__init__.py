"""What patterns and integrations need from the inner packages, and programs are not promised.

`kvorum.toolkit` is public, so each of its names must stay forever. It is frozen, and new helpers
belong here: import a name below, or write a module in this package. Any release may change them.

A helper that needs only the public API belongs to patterns/shared/ instead.
"""

from kvorum._calls.pages import paging, too_long
from kvorum._calls.target import Cluster, Directory, Memory, parse_target, split_namespace
from kvorum._platform.clocks import monotonic
from kvorum._platform.pipes import writing_output
from kvorum._threads.together import stay_alone
from kvorum._toolkit.moved_time import moved_time
from kvorum.codecs.annotations import types_at
from kvorum.codecs.equality import differences, field_names
from kvorum.toolkit.partitions import with_precondition

__all__ = ["Cluster", "Directory", "Memory", "parse_target", "split_namespace", "stay_alone"]
__all__ += ["differences", "field_names", "types_at", "with_precondition"]
__all__ += ["monotonic", "moved_time", "paging", "too_long", "writing_output"]
