"""Tells the error of a user's code from that of a signal handler. Both can have any class."""

from collections.abc import Callable


def occurs_again(error: Exception, function: Callable[[], object]) -> bool:
    """Whether the function, which has raised the error, raises one of this class again.

    If not, the error must reach the caller: it can be a time limit, such as that of Celery.
    """
    try:
        function()
    except type(error):
        return True
    return False
