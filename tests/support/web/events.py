"""Parses server-sent events."""

import re


def parse_events(text: str) -> list[dict[str, str]]:
    """Return the fields of each complete event, as a browser reads them. Comments are left out."""
    *blocks, _ = re.sub(r"\r\n?", "\n", text).split("\n\n")
    events = (dict(re.findall(r"(?m)^(\w+): ?(.*)$", block)) for block in blocks)
    return [event for event in events if "data" in event]
