"""The import path that `examples/demo.py` of 0.2.0 to 0.7.0 uses."""

from kvorum._importer.bulk import write_records

__all__ = ["write_records"]
