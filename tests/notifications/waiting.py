"""Polling with a deadline, and the error with which a scenario fails."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class Failure(Exception):
    """A scenario did not see what it expected."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def until(what: str, probe: Callable[[], T | None], seconds: float = 60) -> T:
    """Returns the first true result of `probe`. `what` completes the sentence "timed out waiting for"."""
    deadline = time.monotonic() + seconds
    while not (result := probe()):
        require(time.monotonic() < deadline, f"timed out after {seconds} s waiting for {what}")
        time.sleep(0.02)
    return result
