"""Compares a stored job with one of the test vectors in proto/vectors.json."""

import json
import re
from typing import Any

from kvorum import KV
from kvorum.patterns import Queue


async def check_job(kv: KV, vector: dict[str, Any], job: str) -> None:
    """The queue `mails` must have only this job, with the value "a". It is cancelled afterwards."""
    records = {one.key.split(":")[2]: one for one in await kv.list("queue:mails:")}
    assert list(records) == vector["records"]
    notes = json.loads(records["job"].metadata)
    pattern = vector["place"].replace("TIME", r"\d{8}T\d{6}\.\d{6}Z").replace("ID", job)
    assert re.fullmatch(pattern, notes["place"])
    assert notes.get("key") == vector["options"].get("key")
    for kind in records.keys() - {"job"}:
        assert records[kind].key == f"queue:mails:{kind}:{notes['place']}"
    assert (records["place"].value, records["place"].metadata) == ("a", records["job"].metadata)
    assert "hold" not in records or records["hold"].expires_at is not None
    assert await Queue(kv, "mails").cancel(job)
    assert not await kv.list("queue:")
