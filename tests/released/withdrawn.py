"""Lists the parts of the last release's interface that this build has dropped. CHANGELOG.md describes each."""

import re

# `glimpse check` reported each key under its old name too.
OLD_KEYS = """
    absence accounts accounts_interval answer_size answer_timeout at_once break_under_load delete_patience duty_lease
    explained_downloads holdings_interval login_pause manifest_learns manifest_rebuild_pause max_break max_hold
    max_lateness max_rest max_rights max_unread mismatch_pause outage_patience outage_pause patience rest
    rest_under_load retry_pause right_ttl second_look secret_patience slice turn_timeout unpooled_memory unpooled_wait
""".split()
PATTERNS = (
    rf"^(\.config|[\w' ]+: )\S*\.({'|'.join(OLD_KEYS)})(: \w+)?$",
    r"^config renamed key ",
    r"--(here|at-once|accept-flaws)( VALUE)?$",
    r" http_prepared_responses_total$",
    # Only their defaults have changed.
    r"^[\w ]+: stores\[\d\]\.swift\.public_acl$",
    r"^[\w ]+: edge\.nova\.completion_delay$",
    r"^placement: placement\[0\]\.copies$",
    r"^(node|edge): (workers\.reaper\.orphan_quarantine|api\.hold_ttl)$",
)


def is_withdrawn(entry):
    """Takes the name of a recorded item or default, or one of an item's facts."""
    return any(re.search(pattern, entry) for pattern in PATTERNS)
