"""The procedures of docs/cluster.md. The setup is in `nodes.py`."""

from images import expect_served, upload
from machine import Lab
from nodes import CLUSTER, expect_voters, lose_disk, make_token, set_up_three, wait_until_replicated


def replace_and_remove(lab: Lab) -> None:
    nodes = first, second, third = set_up_three(lab)
    before = upload(third, "before")
    wait_until_replicated(nodes)

    lose_disk(third)
    third.follow(CLUSTER.block("Replace a node that lost its disk"), {"TOKEN": make_token(first)})
    expect_voters(nodes)
    expect_served(third, before)

    after = upload(third, "after")
    first.follow(CLUSTER.block("Remove a node", 0))
    first.follow(CLUSTER.block("Remove a node", 1))
    lose_disk(third)
    expect_voters([first, second])
    for node in (first, second):
        expect_served(node, before, after)
