"""The simulated network, which can lose, repeat, delay and reorder messages.

Rules: a link is one direction between two ends. An end is the ID of a node, or a negative number
for a client. If a link breaks, the messages on it are lost, or delivered late, as if TCP had sent
them again.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from random import Random
from typing import Any

from tools.sim.world.scheduler import MILLISECOND, SECOND, Scheduler

type Link = tuple[int, int]
type Deliver = Callable[[Any], None]


class Network:
    def __init__(self, scheduler: Scheduler, random: Random) -> None:
        self.mean_delay_us = MILLISECOND
        self.loss = 0.0
        self.duplication = 0.0
        self.late = 0.0
        """The probability that a message is very late, by up to `late_us`."""
        self.late_us = SECOND
        self.ordered = False
        """Whether messages on a link keep their order."""
        self.counts: Counter[str] = Counter()
        self._scheduler = scheduler
        self._random = random
        self._broken: Counter[Link] = Counter()
        self._last_arrival_us: dict[Link, int] = {}

    def send(
        self,
        link: Link,
        what: Any,
        deliver: Deliver,
        lost: Deliver | None = None,
        *,
        once: bool = False,
    ) -> None:
        """Call `deliver` with the message, or `lost` if it is lost.

        With `once`, the message is never repeated. This is how messages on a stream behave.
        """
        random = self._random
        if self.loss and random.random() < self.loss:
            self._lose(what, lost)
            return
        self._travel(link, what, deliver, lost)
        if self.duplication and not once and random.random() < self.duplication:
            self.counts["duplicated"] += 1
            self._travel(link, what, deliver, None)

    def break_links(self, links: Iterable[Link]) -> None:
        """Break links. A link that was broken several times must be mended as often."""
        self._broken.update(links)

    def mend_links(self, links: Iterable[Link]) -> None:
        for link in links:
            self._broken[link] -= 1
            if not self._broken[link]:
                del self._broken[link]

    def calm(self, *, mean_delay_us: int) -> None:
        """Mend all links, and stop all faults. Messages that were sent before can still be late."""
        self.mean_delay_us = min(self.mean_delay_us, mean_delay_us)
        self._broken.clear()
        self.loss = self.duplication = self.late = 0.0

    def _travel(self, link: Link, what: Any, deliver: Deliver, lost: Deliver | None) -> None:
        random, scheduler = self._random, self._scheduler
        delay_us = 50 + int(random.expovariate(1.0) * self.mean_delay_us)
        if self.late and random.random() < self.late:
            self.counts["late"] += 1
            delay_us += random.randint(0, self.late_us)
        if self.ordered:
            arrival_us = max(scheduler.now_us + delay_us, self._last_arrival_us.get(link, 0))
            self._last_arrival_us[link] = arrival_us
            delay_us = arrival_us - scheduler.now_us
        scheduler.after(delay_us, self._arrive, link, what, deliver, lost)

    def _arrive(self, link: Link, what: Any, deliver: Deliver, lost: Deliver | None) -> None:
        if link in self._broken:
            if self._random.random() < 0.2:
                self.counts["held back"] += 1
                delay_us = self._random.randint(0, self.late_us)
                self._scheduler.after(delay_us, self._arrive, link, what, deliver, lost)
            else:
                self._lose(what, lost)
            return
        deliver(what)

    def _lose(self, what: Any, lost: Deliver | None) -> None:
        self.counts["lost"] += 1
        if lost is not None:
            self._scheduler.after(self.mean_delay_us, lost, what)
