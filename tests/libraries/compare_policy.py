"""Compares the decisions of `glimpse policy explain` with those of oslo.policy, as Glance sets it up.

Each case is a generated policy file and policy directory, in YAML with aliases, merge keys and repeated rules, or in
JSON. Some cases have a damaged rule. Glimpse may refuse those, but must otherwise decide as oslo.policy does.
"""

import argparse
import json
import logging
import os
import random
import subprocess
import sys
import tempfile
import warnings
from pathlib import Path

from glance.api import policy
from oslo_config import cfg
from oslo_context import context
from oslo_policy import opts

# A rule refers only to those before it, so there are no cycles.
NAMES = ["context_is_admin", "staff", "own", "add_image", "delete_image", "publicize_image"]
ROLES = ["admin", "member", "reader", "ärzte", "p1_admin"]
CHECKS = """
    @ ! role:admin role:Member role:reader role:ÄRZTE role:%(owner)s_admin roles:member service_roles:service
    project_id:%(project_id)s project_id:%(owner)s project_id:%(member_id)s project_id:p1 project_id:%(colour)s
    user_id:u1 user_id:None user_domain_id:None is_admin_project:True is_admin_project:False is_admin_project:true
    system_scope:all system_scope:None domain_id:None domain_id:%(owner)s service_project_id:None
    'public':%(visibility)s "shared":%(visibility)s True:True 1:1 +1:1 None:None '5%':5%% role:
""".split()
DAMAGE = ["(", ")", "and", "or", "not", "admin", "'a':'a'", "rule:nowhere", "colour:red", "not(role:admin)", "role:a)"]


class Generator:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.is_damaged = False

    def check(self, name):
        earlier = NAMES[: NAMES.index(name)]
        if earlier and self.random.random() < 0.25:
            return f"rule:{self.random.choice(earlier)}"
        return self.random.choice(CHECKS)

    def expression(self, name, depth):
        pick = self.random.choice
        text = ""
        for index in range(self.random.randint(1, 4)):
            text += pick([" and ", " or ", " AND ", "  Or\n"]) if index else ""
            text += pick(["", "", "", "not ", "not not "])
            if depth and self.random.random() < 0.3:
                text += pick(["({})", "( {} )"]).format(self.expression(name, depth - 1))
            else:
                text += self.check(name)
        return text

    def rule(self, name):
        pick, chance = self.random.choice, self.random.random()
        if chance < 0.05:
            return pick(["", [], [[]], [""]])
        if chance < 0.2:
            items = [[self.check(name) for _ in range(pick([0, 1, 2]))] for _ in range(pick([1, 2, 3]))]
            return [item[0] if len(item) == 1 and pick([True, False]) else item for item in items]
        words = self.expression(name, 2).split(" ")
        if chance < 0.22:
            self.is_damaged = True
            words.insert(self.random.randint(0, len(words)), pick(DAMAGE))
        return " ".join(words)

    def file(self, names):
        pick = self.random.choice
        if self.random.random() < 0.2:
            return json.dumps({name: self.rule(name) for name in names}, indent=1)
        lines = [pick(["", "---", "# rules"])]
        for index, name in enumerate(names):
            rule, form = json.dumps(self.rule(name), ensure_ascii=False), self.random.random()
            if index and form < 0.15:
                lines.append(f"{name}: &a{index} []")
                lines.append(f"{name}: *a{self.random.randrange(index)}")
            elif form < 0.3 and not any(line.startswith("<<") for line in lines):
                lines.append(f"<<: [{{{name}: &a{index} {rule}}}, {{{name}: '!'}}]")
            elif form < 0.4:
                lines += [f"{name}: '!'", f"{name}: &a{index} {rule}"]
            else:
                lines.append(f"{pick([name, json.dumps(name)])}: &a{index} {rule}  # a comment")
        return pick(["", "\ufeff"]) + pick(["\n", "\r\n"]).join(lines) + "\n"

    def files(self):
        self.is_damaged = False
        files = {"policy.yaml": self.file([name for name in NAMES if name in NAMES[1:3] or self.random.random() < 0.8])}
        for file in self.random.sample(["10.yaml", "9.json", "A", "a.conf", ".hidden"], self.random.randint(0, 3)):
            files[f"policy.d/{file}"] = self.file([name for name in NAMES if self.random.random() < 0.3])
        return files

    def question(self):
        pick = self.random.choice
        caller = {
            "roles": self.random.sample(ROLES, self.random.randint(1, 3)),
            "service_roles": pick([[], ["service"]]),
            "project_id": pick(["p1", "p2"]),
            "user_id": pick(["u1", "u2", None]),
            "is_admin_project": pick([True, False]),
        }
        owner = pick(["p1", "p2"])
        target = {"owner": owner, "project_id": owner, "visibility": pick(["public", "shared", "private"])}
        target |= pick([{}, {"member_id": "p1"}])
        return pick(NAMES + ["get_image", "modify_image"]), caller, target


def ask_oslo(enforcer, rule, caller, target):
    service = {"service_project_id": "service"} if caller["service_roles"] else {}
    return bool(enforcer.check(context.RequestContext(**caller, **service), rule, target, registered=False))


def ask_glimpse(binary, folder, rule, caller, target):
    """Returns the decision, or the message if Glimpse refuses the files."""
    flags = {
        "--roles": ",".join(caller["roles"]),
        "--service-roles": ",".join(caller["service_roles"]),
        "--project": caller["project_id"],
        "--user": caller["user_id"],
        "--image-owner": target["owner"],
        "--visibility": target["visibility"],
        "--member": target.get("member_id"),
    }
    words = [binary, "policy", "explain", rule, "--config", "glimpse.toml"]
    words += [f"{flag}={value}" for flag, value in flags.items() if value]
    words += [] if caller["is_admin_project"] else ["--outside-admin-project"]
    done = subprocess.run(words, cwd=folder, env={}, capture_output=True, text=True, timeout=60)
    assert done.returncode in (0, 1, 2), done.stderr
    return done.stderr if done.returncode == 2 else done.returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", required=True, type=os.path.abspath, help="the glimpse binary")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, default=150)
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.disable()
    cfg.CONF([], default_config_files=[], default_config_dirs=[])
    opts.set_defaults(cfg.CONF)
    generator = Generator(options.seed)
    compared = different = 0
    for number in range(options.cases):
        files = generator.files()
        with tempfile.TemporaryDirectory() as folder:
            file, directory = f"{folder}/policy.yaml", f"{folder}/policy.d"
            os.mkdir(directory)
            for name, text in files.items():
                Path(folder, name).write_bytes(text.encode())
            Path(folder, "glimpse.toml").write_text(f"[auth]\npolicy_file = '{file}'\npolicy_dirs = ['{directory}']\n")
            cfg.CONF.set_override("policy_file", file, "oslo_policy")
            cfg.CONF.set_override("policy_dirs", [directory], "oslo_policy")
            enforcer = policy.Enforcer()
            for question in [generator.question() for _ in range(8)]:
                found = ask_glimpse(options.node, folder, *question)
                if generator.is_damaged and isinstance(found, str):
                    break
                compared += 1
                if found != (expected := ask_oslo(enforcer, *question)):
                    different += 1
                    print(f"case {number}: {question}", *files.items(), sep="\n")
                    print(f"oslo.policy: {expected}\nGlimpse:     {found}\n")
                    break
    print(f"seed {options.seed}: {compared} decisions compared, {different} differ")
    return different > 0 or compared < options.cases * 4


if __name__ == "__main__":
    sys.exit(main())
