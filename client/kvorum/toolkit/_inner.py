"""Names of the inner packages that patterns and integrations need. They are not public."""

from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.pipes import writing_output
from kvorum._base.platform.process_stamp import PerProcess
from kvorum._base.task_groups import gather_or_cancel, gather_to_end
from kvorum._base.threads.together import stay_alone
from kvorum._calls.pages import ENTRY_BYTES, paging, too_large
from kvorum._calls.preparation import prepare_at_opening
from kvorum._calls.target import Cluster, Directory, Memory, parse_target, split_namespace
from kvorum.codecs.annotations import types_at
from kvorum.codecs.equality import differences, field_names
from kvorum.toolkit._partitions import with_precondition
from kvorum.toolkit._stores import borrowed, location_of
from kvorum.toolkit._without_loop import is_exclusive, read_without_loop, runs_in_this_loop

__all__ = [
    "ENTRY_BYTES",
    "Cluster",
    "Directory",
    "Memory",
    "PerProcess",
    "borrowed",
    "differences",
    "field_names",
    "gather_or_cancel",
    "gather_to_end",
    "is_exclusive",
    "location_of",
    "monotonic",
    "paging",
    "parse_target",
    "prepare_at_opening",
    "read_without_loop",
    "runs_in_this_loop",
    "split_namespace",
    "stay_alone",
    "too_large",
    "types_at",
    "with_precondition",
    "writing_output",
]
