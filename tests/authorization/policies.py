"""The policy files under test. Each is a mapping from rule name to rule."""

import dataclasses
import random

from callers import SETUP_ROLE

ADMIN = "role:admin"

# The rules that the policy.json of Mitaka and later releases left open to everyone.
IMAGE_RULES = """
    add_image get_image get_images modify_image delete_image upload_image download_image deactivate reactivate
    get_image_location set_image_location delete_image_location
    add_member get_member get_members modify_member delete_member
""".split()
METADEF_RULES = [
    *(
        f"{verb}_metadef_{kind}"
        for verb in ("get", "add", "modify")
        for kind in ("namespace", "object", "property", "tag")
    ),
    *(f"get_metadef_{kind}" for kind in ("namespaces", "objects", "properties", "tags", "resource_type")),
    "list_metadef_resource_types",
    "add_metadef_resource_type_association",
    "add_metadef_tags",
]
TASK_RULES = ["get_task", "get_tasks", "add_task", "modify_task"]
# The rules that Victoria added.
METADEF_DELETION_RULES = """
    delete_metadef_namespace delete_metadef_object remove_metadef_property delete_metadef_tag delete_metadef_tags
    remove_metadef_resource_type_association
""".split()
ADMIN_RULES = ["context_is_admin", "publicize_image", "manage_image_cache"]


def past_releases():
    """Returns the policy.json of Mitaka and of Queens to Train, and Victoria's defaults, which predate the roles."""
    always_open = [*IMAGE_RULES, *METADEF_RULES]
    later_open = [*always_open, *TASK_RULES, "communitize_image"]
    return {
        "mitaka": dict.fromkeys([*always_open, "copy_from"], "")
        | dict.fromkeys([*ADMIN_RULES, *TASK_RULES, "default"], ADMIN),
        "train": dict.fromkeys([*later_open, "copy_from"], "")
        | dict.fromkeys([*ADMIN_RULES, "tasks_api_access", "default"], ADMIN),
        "victoria": dict.fromkeys([*later_open, *METADEF_DELETION_RULES], "rule:default")
        | dict.fromkeys([*ADMIN_RULES, "tasks_api_access", "copy_image"], ADMIN)
        | {"default": ""},
    }


# The checks that random rules are made of. None refers to a rule other than `context_is_admin`, so there is no cycle.
CALLER_CHECKS = ["role:admin", "role:member", "role:reader", "role:service", "project_id:other", "user_id:user-owner"]
CHECKS = [
    *CALLER_CHECKS,
    "rule:context_is_admin",
    "service_roles:service",
    "project_id:%(project_id)s",
    "project_id:%(project_id)s",
    "project_id:%(owner)s",
    "project_id:%(member_id)s",
    "'public':%(visibility)s",
    "'private':%(visibility)s",
    "'shared':%(visibility)s",
    "'community':%(visibility)s",
    "'active':%(status)s",
    "False:%(protected)s",
    "'blue':%(colour)s",
]


def random_expression(generator, depth):
    draw = generator.random()
    if depth == 0 or draw < 0.4:
        return generator.choice(CHECKS)
    if draw < 0.5:
        return f"not {generator.choice(CHECKS)}"
    operator = "and" if draw < 0.65 else "or"
    return f"({random_expression(generator, depth - 1)} {operator} {random_expression(generator, depth - 1)})"


def random_rules(generator, names):
    """Leaves some rules at their default, and opens, closes or replaces the others."""
    rules = {}
    for name in names:
        draw = generator.random()
        if draw < 0.3:
            rules[name] = ""
        elif draw < 0.35:
            rules[name] = f"role:{SETUP_ROLE}"
        elif draw < 0.85:
            rules[name] = f"role:{SETUP_ROLE} or {random_expression(generator, 2)}"
    if generator.random() < 0.3:
        rules["context_is_admin"] = f"role:{SETUP_ROLE} or {generator.choice(CALLER_CHECKS)}"
    return rules


@dataclasses.dataclass
class Policy:
    name: str
    rules: dict
    enforce_new_defaults: bool
    # How many decisions the standard run compares under this policy.
    decisions: int

    def __str__(self):
        return f"{self.name}/{'new' if self.enforce_new_defaults else 'old'}"


RANDOM_POLICIES = 10


def policies(seed, rule_names):
    """Returns each policy file with both values of `enforce_new_defaults`. `rule_names` are Glance's rules."""
    names = sorted(set(rule_names) - {"context_is_admin"})
    # Open rules leave only the checks that Glance makes outside its policy, so they get the most decisions.
    files = [("defaults", {}, 1500), ("open", dict.fromkeys(names, ""), 3000)]
    files += [(name, rules, 600) for name, rules in past_releases().items()]
    for number in range(RANDOM_POLICIES):
        files.append((f"random{number}", random_rules(random.Random(f"{seed}/{number}"), names), 400))
    return [Policy(name, rules, new, count) for name, rules, count in files for new in (True, False)]
