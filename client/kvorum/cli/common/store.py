"""The import path that `deploy/local/workload.py` and the tests up to 0.8.0 use."""

from kvorum._cli_base.store import OpenStore, choose_target

__all__ = ["OpenStore", "choose_target"]
