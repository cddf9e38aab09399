"""Polling with a deadline, and the error with which a check fails."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class Failure(AssertionError):
    """A check did not see what it expected, or did not see it in time."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def until(
    what: str,
    probe: Callable[[], T | None],
    seconds: float = 60,
    interval: float = 0.1,
    ignore: tuple[type[Exception], ...] = (),
) -> T:
    """Returns the first true result of `probe`. An exception in `ignore` counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := probe():
                return result
            last = repr(result)
        except ignore as error:
            last = str(error)
        require(time.monotonic() < deadline, f"timed out after {seconds} s: {what}; last result: {last}")
        time.sleep(interval)
