"""Streams: entries in one order, which any process can append, read and follow.

stream.py    appends the entries of one stream, and creates its readers and writers
reader.py    returns the entries one by one
cursor.py    fetches the entries for a reader, with lists and a watch
writer.py    appends entries in batches, and ends the stream
entries.py   decodes an entry
names.py     finds the streams of a store
layout.py    the keys in the store, and the IDs of the entries
"""

from kvorum.patterns.stream.entries import StreamEntry
from kvorum.patterns.stream.names import stream_names
from kvorum.patterns.stream.reader import StreamReader
from kvorum.patterns.stream.stream import Stream, StreamInfo
from kvorum.patterns.stream.writer import StreamWriter

__all__ = ["Stream", "StreamEntry", "StreamInfo", "StreamReader", "StreamWriter", "stream_names"]
