"""The result of a fast path that leaves a call to the ordinary path."""

from enum import Enum
from typing import Final


class Declined(Enum):
    """The result of a fast path that has had no effect.

    None cannot serve this purpose, because it stands for an absent key.
    """

    DECLINED = "declined"


DECLINED: Final = Declined.DECLINED
