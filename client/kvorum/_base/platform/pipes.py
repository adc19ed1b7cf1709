"""Reports a pipe without a reader as `BrokenPipeError` on Windows too, where its error is EINVAL.

Only a write can tell the two meanings of EINVAL apart, so the error is converted there.
"""

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO

from kvorum._base.platform import system


@contextmanager
def writing_output() -> Iterator[None]:
    """Convert the error of a block that does nothing but write to stdout or stderr."""
    try:
        yield
    except OSError as error:
        if system.IS_UNIX or error.errno != errno.EINVAL:
            raise
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None


def convert_output_errors() -> None:
    """Convert the errors of all later writes, also those of libraries. Only for a command."""
    for stream in () if system.IS_UNIX else (sys.stdout, sys.stderr):
        buffer = getattr(stream, "buffer", None)
        if isinstance(file := getattr(buffer, "raw", buffer), FileIO):
            vars(file)["write"] = writing_output()(file.write)
