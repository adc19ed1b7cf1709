"""The JSON that the command line and the console write, and that `kvorum import` reads.

    records.py     converts records to lines of JSON and back, without loss
    export.py      reads the records of an export from a store
    json_text.py   JSON that preserves the spelling of numbers, also for `--json`
    fields.py      reads and checks fields of JSON objects

This package is internal. It accesses a store only through the public API.
"""
