"""Lists the renamed configuration keys whose old name still has the effect of the new one."""

import json

from results import StepError
from surface_config import check_config, strict_checker

# Each entry is a section, an old name and a new name.
RENAMED_KEYS = [
    ("api.events", "patience", "timeout"),
    ("auth.keystone", "answer_size", "max_response_size"),
    ("key_manager", "answer_size", "max_response_size"),
    ("stores", "retry_pause", "retry_delay"),
    ("cache", "accounts", "max_image_stats"),
    ("cache", "accounts_interval", "stats_save_interval"),
    ("cache", "explained_downloads", "max_download_traces"),
    ("cache", "outage_pause", "max_outage_backoff"),
    ("cache", "holdings_interval", "inventory_interval"),
    ("cache", "unpooled_memory", "overflow_memory"),
    ("cache", "unpooled_wait", "overflow_timeout"),
    ("cache", "manifest_learns", "concurrent_manifest_builds"),
    ("cache", "manifest_rebuild_pause", "manifest_retry_delay"),
    ("edge", "answer_timeout", "response_timeout"),
    ("edge", "right_ttl", "authorization_ttl"),
    ("edge", "max_rights", "max_authorizations"),
    ("edge", "mismatch_pause", "mismatch_backoff"),
    ("edge.nbd_limits", "login_pause", "min_login_interval"),
    ("edge.link", "patience", "retry_timeout"),
    ("limits", "turn_timeout", "queue_timeout"),
    ("limits", "max_lateness", "max_scheduling_delay"),
    ("workers", "rest", "throttle_factor"),
    ("workers", "rest_under_load", "load_throttle_factor"),
    ("workers", "max_rest", "max_throttle_delay"),
    ("workers", "break_under_load", "cpu_throttle_factor"),
    ("workers", "max_break", "max_cpu_throttle_delay"),
    ("workers", "duty_lease", "singleton_lease"),
    ("workers", "absence", "node_down_timeout"),
    ("workers.cleaner", "max_unread", "max_idle"),
    ("workers.site_replicator", "at_once", "concurrency"),
    ("workers.store_auditor", "slice", "read_size"),
    ("workers.store_auditor", "second_look", "recheck_delay"),
    ("workers.store_auditor", "outage_patience", "outage_timeout"),
    ("workers.registry_auditor", "slice", "batch"),
    ("workers.registry_auditor", "second_look", "recheck_delay"),
    ("workers.registry_auditor", "max_hold", "max_view_age"),
    ("workers.updater", "slice", "read_size"),
    ("workers.updater", "patience", "timeout"),
    ("workers.replicator", "slice", "read_size"),
    ("workers.replicator", "patience", "timeout"),
    ("workers.purger", "delete_patience", "image_delete_timeout"),
    ("workers.purger", "secret_patience", "secret_retry_timeout"),
]


def load_settings(node, text):
    """Returns the configuration that `glimpse check` reads from a file, or None if it rejects the file."""
    done = check_config(node, text, "-o", "json")
    return None if done.returncode else json.loads(done.stdout)["config"]


def look_up(settings, section, name):
    for table in section.split("."):
        settings = settings[table][0] if table == "stores" else settings[table]
    return settings[name]


def other_value(default):
    """Returns a valid value that has the type of `default`, and is the default of no renamed key."""
    if not isinstance(default, str):
        return 7
    return "7MiB" if default.endswith("B") else "7s"


def collect_renamed_keys(sandbox, inventory):
    node = strict_checker(sandbox)
    defaults = load_settings(node, "")
    if defaults is None:
        raise StepError("`glimpse check` rejects an empty configuration")
    for section, old, new in RENAMED_KEYS:
        value = other_value(look_up(defaults, section, new))
        header = "[[stores]]" if section == "stores" else f"[{section}]"
        for name in (old, new):
            settings = load_settings(node, f"{header}\n{name} = {json.dumps(value)}\n")
            if settings and look_up(settings, section, new) == value:
                inventory.add(f"config renamed key {section}.{new}", [f"set by {name}"])
