"""The output of `--json`, in the same form for all patterns."""

from kvorum._programs.cli_base import console
from kvorum._programs.json_lines import json_text


def print_json(content: object) -> None:
    """Print one line of JSON to stdout."""
    console.write(json_text.dump_line(content))
