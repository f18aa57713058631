"""Checks the reads of a key that has one client, and may be evicted at any time (INV-1, INV-4, INV-5)."""


class Violation(Exception):
    """The cluster gave an answer that it must not give."""


class Register:
    """No value may be written twice."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.value: str | None = None
        # Each of these writes may apply once at any time, also after a later write was acknowledged.
        self.unknown: set[str] = set()

    def sent(self, value: str) -> None:
        self.unknown.add(value)

    def acknowledged(self, value: str) -> None:
        self.unknown.discard(value)
        self.value = value

    def rejected(self, value: str) -> None:
        self.unknown.discard(value)

    def deleted(self) -> None:
        self.value = None

    def read(self, value: str | None) -> None:
        if value is not None and value != self.value:
            if value not in self.unknown:
                raise Violation(f"stale read of {self.key}: got {value}, expected {self.value} or one of {sorted(self.unknown)}")
            self.unknown.remove(value)
        self.value = value
