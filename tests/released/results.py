"""Compares observed values with recorded ones, and counts passed and failed checks."""

import contextlib
import itertools
import traceback


class StepError(Exception):
    """A step failed, and the steps that depend on it cannot run."""


def differences(expected, actual, path=""):
    """Yields a message for each difference.

    A later build may add keys. It may not drop or change a key, or change the length or order of a list.
    """
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, value in expected.items():
            if key in actual:
                yield from differences(value, actual[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is missing"
    elif isinstance(expected, list) and isinstance(actual, list):
        if len(expected) != len(actual):
            yield f"{path} has {len(actual)} items, expected {len(expected)}"
        for index, pair in enumerate(zip(expected, actual, strict=False)):
            yield from differences(*pair, f"{path}[{index}]")
    elif expected != actual or type(expected) is not type(actual):
        yield f"{path or 'the value'} is {repr(actual)[:120]}, expected {repr(expected)[:120]}"


class Results:
    def __init__(self):
        self.passed = 0
        self.failed = 0
        self.label = "setup"

    def fail(self, message, count=1):
        self.failed += count
        print(f"FAIL {self.label}: {message}", flush=True)

    def expect(self, subject, expected, actual):
        if found := list(itertools.islice(differences(expected, actual), 3)):
            self.fail(f"{subject}: {'; '.join(found)}")
        else:
            self.passed += 1

    @contextlib.contextmanager
    def guard(self):
        """Counts an exception as one failure, so that independent checks still run."""
        try:
            yield
        except StepError as error:
            self.fail(f"aborted: {error}")
        except Exception as error:
            traceback.print_exc()
            self.fail(f"aborted: {error!r}")

    @contextlib.contextmanager
    def section(self, label):
        """Labels the failures of a group of checks, and prints the group's counts."""
        outer, passed, failed = self.label, self.passed, self.failed
        self.label = label
        with self.guard():
            yield
        print(f"{label}: {self.passed - passed} ok, {self.failed - failed} not ok", flush=True)
        self.label = outer

    def finish(self):
        """Prints the summary line and returns the exit code."""
        if not self.passed and not self.failed:
            self.fail("no check ran")
        print(f"{self.passed} passed, {self.failed} failed")
        return 1 if self.failed else 0
