"""Checks that a build uses, audits and removes the raw copies that every release has made in a real Ceph."""

import argparse
import sys

from check_data import CHECKS, OLDER_RELEASES
from fixture_raw_copies import check_raw_copies_in_ceph
from releases import all_releases
from results import Results
from sandbox import open_sandbox


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, metavar="PATH", help="the glimpse binary to check")
    binary = parser.parse_args().binary

    results = Results()
    for release in all_releases():
        if "raw-copies" in OLDER_RELEASES.get(release.name, CHECKS):
            with results.section(f"{release.name} raw-copies in Ceph"), open_sandbox(binary, release) as sandbox:
                check_raw_copies_in_ceph(results, sandbox)
    return results.finish()


if __name__ == "__main__":
    sys.exit(main())
