"""The logic of the pages "Keys" and "Record". It knows neither HTTP nor HTML.

tree.py          lists one level of the tree of keys
listing.py       merges the levels of all partitions, counts folders, and searches keys
indexes.py       searches the indexes of a collection, and shows their values
deletion.py      deletes the keys of a prefix that have not changed since the confirmation
pattern_keys.py  recognizes the keys that belong to queues, locks and other patterns
values.py        converts a value to the text of a page or a form, and back
differences.py   compares two values line by line
versions.py      reads the history of a key in pages, and writes with a revision check
"""
