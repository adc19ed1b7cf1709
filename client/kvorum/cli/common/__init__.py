"""The import paths that the demo, the workload and the tests up to 0.8.0 use. See _cli_base/."""

from kvorum._cli_base import console, membership, namespace_view, part_file

__all__ = ["console", "membership", "namespace_view", "part_file"]
