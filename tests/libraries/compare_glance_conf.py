"""Compares how `glimpse config from-glance` and oslo.config read glance-api.conf, its drop-in files and OS_* variables.

Each case is a folder of generated files. oslo.config reads it with Glance's own option definitions. Each value must
arrive unchanged in the converted configuration. Where oslo.config refuses a value, the converter must report that
option as lost, and where oslo.config refuses a file, the converter must exit with 2.
"""

import argparse
import collections
import copy
import logging
import os
import random
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from unittest import mock

from glance import opts as glance_opts
from glance_store._drivers import filesystem
from keystoneauth1 import loading
from keystonemiddleware import auth_token
from oslo_config import cfg

TOKENS = "keystone_authtoken"
DROP_INS = ["glance.conf.d", "glance-api.conf.d"]
MORE_FILES = ["glance-image-import.conf", "glance.conf.d/90-all.conf"] + [
    f"glance-api.conf.d/{name}" for name in ["10-a.conf", "9-b.conf", "Z.conf", "a.conf", ".c.conf", "d.conf.bak"]
]
BASE = f"""[paste_deploy]
flavor = keystone
[{TOKENS}]
auth_url = http://127.0.0.1:1
username = user
password = secret
project_name = project
"""
PLAIN = ["a", "B7", "é", " ", "#", ";", "=", ":", ",", "%", "\\", '"', "'", "[", "}", "-", "\u00a0", "\u202e", "\x1b"]
DOLLARS = ["$$", "\\$", "\\\\$ ", "$ ", "$1", "${", "${}", "${a b}", "$$username", "\\${username}"]
REFERENCES = [
    "${username}",
    "$project_name/",
    f"${{{TOKENS}.username}}",
    f"${TOKENS}.project_name/",
    "${password}",
    "${image_tag_quota}",
    "${show_image_direct_url}",
    "${hashing_algorithm}",
    "${public_endpoint}",
    "${task.task_time_to_live}",
    "${token_cache_time}",
    "${glance_store.default_store}",
]
BAD_REFERENCES = ["$word", "${site}", "$username.org", "${DEFAULT.image_tag_quota}", "${task}", "${Username}"]


def rarely(rng, usual, rare):
    return rng.choice(rare if rng.random() < 0.08 else usual)


def text(rng):
    kinds = rng.choices([PLAIN, DOLLARS, REFERENCES, BAD_REFERENCES], [12, 5, 3, 0.3], k=rng.randrange(5))
    return "x" + "".join(rng.choice(kind) for kind in kinds) + rng.choice(["", "y", " y"])


def integer(rng):
    return rarely(rng, ["7", "+8", "009", "1_0", "48", "128", "$http_retries"], ["1__0", "_1", "0x10", "1.0", "7 # c"])


def boolean(rng):
    return rarely(rng, ["true", "False", "YES", "no", "On", "0", "1", "$do_secure_hash"], ["y", "' true'", "2", ""])


def join(rng, items):
    return "".join(item + rng.choice([",", ", ", " ,", ",\n"]) for item in items[:-1]) + items[-1]


def plain_list(rng):
    items = rng.choices(["a", "b c", "'d'", '"e"', "[f]", "g\nh", "$hashing_algorithm"], k=rng.randint(1, 3))
    return join(rng, items) + rng.choice(["", ","])


def bracketed_list(rng):
    items = rng.choices(["a", "'b'", '"c, d"', "'e\"'", "f_"], k=rng.randint(1, 3))
    return rarely(rng, ["[{}]", "[ {} ],", "[{},]"], ["{}", "[{}", "[{},'g]"]).format(join(rng, items))


def dictionary(rng):
    items = rng.sample(["a:1", "b : 2", "c:3:4", "d:", "e,f:5", "g:'6'"], rng.randint(1, 3))
    return join(rng, items) + rarely(rng, [""], [",", ",h", ",:7", ",i:1,i:2"])


def directory(rng):
    return f"/nonexistent/{rng.getrandbits(48)}"


def same(value):
    return value


# `key` is the node's key, `convert` turns oslo.config's value into that key's value, and `old` lists old names.
Option = collections.namedtuple("Option", "group name key generate convert old", defaults=[same, ()])
OPTIONS = [
    Option(TOKENS, "password", "auth.keystone.password", text),
    Option(TOKENS, "username", "auth.keystone.username", text, old=[(TOKENS, "user-name"), (TOKENS, "user_name")]),
    Option(TOKENS, "project_name", "auth.keystone.project_name", text, old=[(TOKENS, "tenant_name")]),
    Option("DEFAULT", "image_tag_quota", "limits.image_tag_quota", integer),
    Option("DEFAULT", "show_image_direct_url", "api.show_image_direct_url", boolean),
    Option(
        "task",
        "task_time_to_live",
        "import.task_time_to_live",
        integer,
        lambda hours: f"{hours}h",
        [("DEFAULT", "task_time_to_live")],
    ),
    Option(
        "inject_metadata_properties",
        "ignore_user_roles",
        "import.inject.ignore_user_roles",
        plain_list,
        lambda items: [item for item in items if item],
    ),
    Option(
        "inject_metadata_properties",
        "inject",
        "import.inject.properties",
        dictionary,
        lambda pairs: [f"{key}={value}" for key, value in pairs.items()],
    ),
    Option(
        "glance_download_properties",
        "extra_properties",
        "import.glance_download.extra_properties",
        bracketed_list,
        lambda items: [item for item in items if item],
    ),
    Option(
        "glance_store",
        "filesystem_store_datadirs",
        "stores.directories",
        directory,
        lambda paths: [{"path": path.strip(), "weight": 0} for path in paths or []],
    ),
]


def generate_file(rng):
    lines = []
    for option in rng.choices(OPTIONS, k=rng.randrange(7)):
        group, name = rng.choice([(option.group, option.name), *option.old])
        name = rarely(rng, [name], [name.replace("_", "-") + "-", name.upper(), "site"])
        name = rarely(rng, [name], [name.replace("_", "-")]) if not option.old else name
        quote = rng.choice(["", "", "", '"', "'"])
        value = quote + option.generate(rng) + rng.choice(["", "", " "]) + quote
        lines.append(f"[{rarely(rng, [group], [group.upper(), group.lower(), group.title()])}]")
        lines.append(name + rng.choice([" = ", "=", ": ", "\t=\t"]) + value.replace("\n", rng.choice(["\n  ", "\n\t"])))
        lines.append(rng.choice(["", " ", "# a = 1", "; b", "[DEFAULT]"]))
    if rng.random() < 0.02:
        lines.insert(rng.randint(0, len(lines)), rng.choice(["word", "[group", "[]", "= 1", "  # c", "[a] # c", "a=1"]))
    return rng.choice(["\n", "\n", "\r\n"]).join(lines)


def definitions():
    groups = [*glance_opts.list_api_opts(), *glance_opts.list_image_import_opts(), *auth_token.list_opts()]
    groups.append((TOKENS, loading.get_auth_plugin_conf_options("password")))
    groups.append(("glance_store", [*filesystem._FILESYSTEM_CONFIGS, cfg.StrOpt("default_store", default="file")]))
    return [(getattr(group, "name", group), copy.deepcopy(options)) for group, options in groups]


def read_with_oslo(folder, groups):
    """Reads the files as Glance's WSGI application does."""
    conf = cfg.ConfigOpts()
    for group, options in groups:
        conf.register_opts(options, group=None if group == "DEFAULT" else group)
    files = [folder / name for name in ["glance-image-import.conf", "glance-api.conf"] if (folder / name).exists()]
    conf([], default_config_files=list(map(str, files)), default_config_dirs=[str(folder / name) for name in DROP_INS])
    return conf


def lookup(table, key):
    for part in key.split("."):
        table = (table[0] if isinstance(table, list) else table).get(part)
        if table is None:
            break
    return table


def differences(folder, groups, variables, node, counts):
    made = subprocess.run(
        [node, "config", "from-glance", folder / "glance-api.conf"],
        env=variables,
        capture_output=True,
        encoding="utf-8",
        timeout=30,
    )
    try:
        conf = read_with_oslo(folder, groups)
    except cfg.ConfigFileParseError:
        counts["refused files"] += 1
        return [] if made.returncode == 2 else [f"oslo.config refuses a file, but the exit code is {made.returncode}"]
    if made.returncode not in (0, 3):
        return [f"exit code {made.returncode}: {made.stderr}"]
    found, table = [], tomllib.loads(made.stdout)
    for option in OPTIONS:
        group = None if option.group == "DEFAULT" else option.group
        is_lost = f"lost     [{option.group}] {option.name}: " in made.stderr
        try:
            with mock.patch.dict(os.environ, variables, clear=True):
                value = conf._get(option.name, group)
        except (cfg.Error, RecursionError):
            counts["refused values"] += 1
            if not is_lost:
                found.append(f"{option.name}: oslo.config refuses it, but it is not reported as lost")
            continue
        counts["values"] += 1
        ours = lookup(table, option.key)
        opt = conf._get_opt_info(option.name, group)["opt"]
        is_default = ours is None and value == (None if opt.default is None else opt.type(opt.default))
        if is_lost or not (is_default or ours == option.convert(value)):
            found.append(f"{option.name}: oslo.config reads {value!r}, the result has {ours!r}, lost: {is_lost}")
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, default=400)
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    groups, counts = definitions(), collections.Counter()
    for case in range(arguments.cases):
        rng = random.Random(f"{arguments.seed}/{case}")
        files = {"glance-api.conf": BASE + generate_file(rng)}
        files |= {name: generate_file(rng) for name in rng.sample(MORE_FILES, rng.randrange(4))}
        # oslo.config splits a repeatable option's variable into characters, so the last option gets no variable.
        variables = {
            f"OS_{option.group}__{option.name}".upper(): option.generate(rng)
            for option in OPTIONS[:-1]
            if rng.random() < 0.05
        }
        with tempfile.TemporaryDirectory() as name:
            for path, content in files.items():
                Path(name, path).parent.mkdir(exist_ok=True)
                Path(name, path).write_bytes(content.encode())
            found = differences(Path(name), groups, variables, arguments.node, counts)
        if found:
            counts["cases that differ"] += 1
            print(f"seed {arguments.seed}, case {case}:", *found, f"{files=}", f"{variables=}", sep="\n  ")
    print(dict(counts))
    is_varied = all(counts[kind] for kind in ["values", "refused values", "refused files"])
    sys.exit(0 if is_varied and not counts["cases that differ"] else 1)


if __name__ == "__main__":
    main()
