"""Imports records from files in many formats.

    procedure.py     checks the records, and then writes them
    reader.py        selects the format and reads the records
    source.py        unpacks gzip, and provides the beginning of the file
    formats.py       the shape of the records of each format, and the guess that is based on it
    unsupported.py   refuses files that could be mistaken for a table
    json_values.py   reads JSON objects from lines, arrays and indented text
    containers.py    takes the records out of JSON objects that contain several of them
    table.py         reads the header and the rows of CSV files
    syntax.py        splits their lines into cells, with quotes or escapes
    env_file.py      reads the variables of .env files
    other_stores.py  converts records of etcd, Consul, Cloudflare KV and Deno KV
    mongodb.py       reads the keys and times of mongoexport
    rows.py          converts rows of tables
    columns.py       gives their cells the types that indexes declare
    lifetimes.py     finds the TTL of a record in a column or field
    destination.py   selects the partition of a record, and finds what the store would refuse
    existing.py      compares records with those that have the same key
    claims.py        finds keys and unique values that repeat, with a constant amount of memory
    collections.py   gives the records of collections their index entries
    bulk.py          writes many records, also during a failover
    record_writer.py writes one chunk of them

The command is in _programs/cli/data/transfer.py. _programs/json_lines/records.py defines kvorum's
own format.

Rules of this package:

- A record replaces a different one only with --replace.
- The memory does not grow with the number of records.
- A guess is accepted only if the whole shape matches. If two readings give different records, the
  error names the option for each.
- Every field and row that is not imported is counted in the notes.
- If a file lacks information, the user can give it with an option, and the error names this option.
- An error about a record contains the line number.
"""
