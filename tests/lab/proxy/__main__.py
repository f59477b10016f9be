"""Checks that peers can take part when their only way out is an HTTP proxy: `make lab NAME=proxy`.

The run has two peers behind squid, a dialable one, one behind NAT, and a server on port 443.

A missed outcome ends the run with an AssertionError. The result holds the figures and the messages that were seen.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, to_json
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from tests.lab.proxy import scenes
from tests.lab.proxy.world import HOME, World


def measure(folder: Path) -> dict[str, Any]:
    result: dict[str, Any] = {}

    def note(name: str, figures: object) -> None:
        result[name] = figures
        print(name, figures, file=sys.stderr, flush=True)

    with ExitStack() as stack:
        world = World(folder, stack, hosts=HOME + 1)
        note("network", world.lab.topology)
        note("server_without_the_right", scenes.found_on_443(world))
        note("refusals", scenes.refusals(world))
        volunteers = scenes.Volunteers(world)
        note("rounds", volunteers.train())
        note("visitors", volunteers.visit())
        note("idle_tunnels_cut", volunteers.cut_idle_tunnels())
        note("proxy_restarted", volunteers.restart_proxy())
        note("server_replaced", volunteers.replace_server())
        note("end", volunteers.end())
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run and the machines' screens")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    become_root_of_a_user_namespace()
    result = {"command": "python -m tests.lab.proxy", "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch:
        text = to_json(result | measure((options.folder or Path(scratch)).absolute()))
    print(text)
    if options.out:
        options.out.write_text(text + "\n")


if __name__ == "__main__":
    main()
