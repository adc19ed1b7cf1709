"""Streams: entries in one order, which any process can append, read and follow.

stream.py   appends and reads the entries of one stream
writer.py   appends entries in batches, and ends the stream
names.py    finds the streams of a store
layout.py   the keys in the store, and the IDs of the entries
"""

from kvorum.patterns.stream.names import stream_names
from kvorum.patterns.stream.stream import Stream, StreamEntry, StreamInfo
from kvorum.patterns.stream.writer import StreamWriter

__all__ = ["Stream", "StreamEntry", "StreamInfo", "StreamWriter", "stream_names"]
