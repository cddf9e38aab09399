"""Lists commands, flags, aliases and flag values."""

import re

from nodes import Node

# The help does not show these aliases. Each comes with the arguments that it requires.
HIDDEN_FLAGS = [("metadefs load", "--prefer_new", "--merge")]


def parse_help(text):
    """Returns the flags with their aliases and values, and the names of the subcommands."""
    facts, subcommands, section, flag, takes_value = set(), [], "", "", None
    # clap wraps a long list of values.
    text = re.sub(r"\[possible values: [^\]]*", lambda listed: " ".join(listed[0].split()), text)
    for line in text.splitlines():
        if re.match(r"\S.*:$", line):
            section, flag = line, ""
        elif section == "Commands:" and (command := re.match(r"  (\S+)", line)):
            if command[1] != "help":
                subcommands.append(command[1])
        elif option := re.match(r" {2,6}(?:(-\w), )?(--[\w-]+|-\w)(\[?[ =]<)?", line):
            short, flag, takes_value = option.groups()
            facts |= {f"{name} VALUE" if takes_value else name for name in (short, flag) if name}
        elif section == "Arguments:" and re.match(r"  [<\[](\S+?)[>\]]", line):
            flag = "argument"
        if listed := flag and re.search(r"\[(alias(?:es)?|possible values): ([^\]]*)", line):
            relation = "=" if listed[1] == "possible values" else "also"
            facts |= {f"{flag} {relation} {item}" for item in listed[2].split(", ") if item}
            if relation == "also":
                facts |= {f"{name} VALUE" if takes_value else name for name in listed[2].split(", ") if name}
        elif value := flag and re.match(r" {8,}- ([\w-]+)(:|$)", line):
            facts.add(f"{flag} = {value[1]}")
    return facts, subcommands


def collect_commands(sandbox, inventory):
    node = Node(sandbox, "node")

    def visit(*words):
        facts, subcommands = parse_help(node.run(*words, "--help").stdout)
        inventory.add(" ".join(("command glimpse", *words)), facts)
        for name in subcommands:
            visit(*words, name)

    visit()


def collect_hidden_flags(sandbox, inventory):
    node = Node(sandbox, "node")
    for command, flag, required in HIDDEN_FLAGS:
        # The parser rejects an unknown flag before it reaches --help.
        if node.run(*command.split(), required, flag, "--help", check=False).returncode == 0:
            inventory.add(f"hidden flag glimpse {command} {flag}", ())
