"""A list that a step may add to. One in its closure would count as a change of its inputs."""

import itertools
from collections import defaultdict

_ITEMS = defaultdict(list)
_NUMBERS = itertools.count()


class Tally:
    def __init__(self):
        self._number = next(_NUMBERS)

    @property
    def items(self):
        return _ITEMS[self._number]

    def append(self, item):
        self.items.append(item)
