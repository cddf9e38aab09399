"""Sorts the differences between the two services' decisions into kinds, and prints them."""

import collections
from pathlib import Path

from differential import accepted

HERE = Path(__file__).resolve().parent
DOCUMENTATION = HERE.parents[1] / "docs/reference/differences.md"

ALLOWS = "Only Glimpse allows"
SHOWS = "Only Glimpse shows"
FAILS = "Glimpse fails"
REFUSES = "Only Glance allows"
HIDES = "Only Glance shows"
STATUS = "Both refuse, with different statuses"
DOCUMENTED = "Documented differences"
VIOLATIONS = (ALLOWS, SHOWS, FAILS)
# The `field` of an entry in documented.toml that can excuse each kind.
FIELDS = {ALLOWS: "allows", SHOWS: "shows"}


def differences(result):
    """Yields the kind of each difference, with Glance's side and Glimpse's side as text."""
    glance, glimpse = result.glance, result.glimpse
    if glimpse.status == 0 or glimpse.status >= 500:
        yield FAILS, str(glance), str(glimpse)
    elif glance.allowed != glimpse.allowed:
        yield ALLOWS if glimpse.allowed else REFUSES, str(glance), str(glimpse)
    elif not glance.allowed and glance.status != glimpse.status:
        yield STATUS, str(glance), str(glimpse)
    elif glance.allowed:
        if extra := glimpse.shown - glance.shown:
            yield SHOWS, "hides", f"shows {abridged(extra)}"
        if missing := glance.shown - glimpse.shown:
            yield HIDES, f"shows {abridged(missing)}", "hides"


def abridged(names, most=4):
    names = sorted(set(names))
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def load_documented():
    """Reads documented.toml, and exits unless docs/reference/differences.md has each of its reasons in bold."""
    documented = accepted.Accepted(HERE / "documented.toml")
    text = DOCUMENTATION.read_text()
    for entry in documented.entries:
        if f"**{entry.table['reason']}**" not in text:
            raise SystemExit(
                f"documented.toml: docs/reference/differences.md does not have this in bold: {entry.table['reason']}"
            )
    return documented


def group(results, documented):
    """Returns the differing results by kind, and within a kind by operation and outcome."""
    kinds = collections.defaultdict(lambda: collections.defaultdict(list))
    for result in results:
        for kind, theirs, ours in differences(result):
            if kind in FIELDS:
                shown = ",".join(sorted(result.glimpse.shown - result.glance.shown))
                difference = (FIELDS[kind], theirs, shown or ours)
                if documented.take(result.operation, str(result), result.glance.status, difference):
                    kind = DOCUMENTED
            kinds[kind][result.operation, theirs, ours].append(result)
    return kinds


def print_kind(kind, groups, examples):
    print(f"\n== {kind} ==")
    for (operation, theirs, ours), results in sorted(groups.items()):
        print(f"{operation}: Glance {theirs}, Glimpse {ours} ({len(results)})")
        if examples:
            print(f"    policies: {abridged((result.policy for result in results), 6)}")
            print(f"    callers: {abridged((result.caller for result in results), 6)}")
        for result in results[:examples]:
            print(f"    case: {result}")
            for name, decision in (("Glance", result.glance), ("Glimpse", result.glimpse)):
                if decision.message:
                    print(f"      {name}: {decision.message}")


def report(results, documented, examples):
    """Prints the differences, with the violations last, and returns the number of violations."""
    kinds = group(results, documented)
    order = (DOCUMENTED, STATUS, HIDES, REFUSES, *VIOLATIONS)
    for kind in order:
        if kinds[kind]:
            print_kind(kind, kinds[kind], examples or int(kind in VIOLATIONS))
    counts = {kind: sum(map(len, kinds[kind].values())) for kind in order}
    both = sum(result.glance.allowed and result.glimpse.allowed for result in results)
    print(f"\n{len(results)} decisions compared; both services allow {both}")
    for kind, count in counts.items():
        print(f"{count:7} {kind}{' (violation)' if kind in VIOLATIONS else ''}")
    return sum(counts[kind] for kind in VIOLATIONS)


def never_allowed(results):
    """Returns the operations that no caller got through on both services. Their requests are probably invalid."""
    allowed = {result.operation for result in results if result.glance.allowed and result.glimpse.allowed}
    return sorted({result.operation for result in results} - allowed)
