"""Follows the tutorial with a real server and a volunteer behind NAT, and compares its traffic with the quotes.

The volunteer has no copy of the model. Its traffic is counted on its link, with all headers, from before `join` until
it has exited after the finish. On the way, the run must rest, and `status` must agree with the page. Exit code 1 if a
bar is missed.
"""

import argparse
import json
import re
import sys
import tempfile
import time
from contextlib import ExitStack, chdir
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.wan import lab
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from swarm import events
from swarm.charter.manifest import Charter
from tests.lab.friends.machines import NAMES, TOPOLOGY, Machines
from tests.lab.quote import tutorial
from tests.processes.commands import Peer, run_in_process, run_json

TOLERANCE = 0.2
_VOLUNTEER = "ada"
_LIMIT_S = 7200.0
_WATCHED_REST_ROUNDS = 1.25


def read_counts(volunteer: Peer, server: Peer) -> dict[str, Any]:
    """Return what the volunteer's `status` says, and the same counts on the page that the server's records give."""
    credit = run_json("status", volunteer.state)["peers"][0]["credit"]
    screen = run_in_process("status", volunteer.state).stdout.replace(f"{Path.cwd()}/", "")
    run_json("page", server.state, "--out", "site", "--state", "page-sums")
    page = json.loads(Path("site/page.json").read_bytes())
    (row,) = page["credit"]
    run_counts = {name: page[name] for name in ("round", "tokens", "planned_tokens", "peers")}
    on_page = run_counts | {"own_rounds": row["rounds"], "own_tokens": row["tokens"]}
    return {
        "status": {name: credit[name] for name in on_page},
        "page": on_page,
        "status_lines": screen.splitlines(),
        "page_state": page["state"],
        "page_quote_bytes": page["costs"]["traffic_bytes"],
    }


def quoted_by_join(volunteer: Peer) -> int:
    """Return the lower end of the traffic that the consent screen has named."""
    quote = re.search(r"Whole run, .*: ([\d.]+)(?:-[\d.]+)? (MB|GB)", volunteer.output)
    assert quote, volunteer.output
    return round(float(quote[1]) * {"MB": 1e6, "GB": 1e9}[quote[2]])


def play(network: lab.Lab, machines: Machines, charter: Charter) -> dict[str, Any]:
    """Let the volunteer train until the run rests, and then finish the run."""

    def traffic_bytes() -> int:
        traffic = network.counters().hosts[NAMES.index(_VOLUNTEER)]
        return traffic.in_bytes + traffic.out_bytes

    volunteer = machines.join(_VOLUNTEER)
    volunteer.wait_for(events.RestBegan, limit_s=_LIMIT_S)
    machines.server.wait_for(events.RestBegan)
    rest_round = volunteer.round
    bytes_until_rest = traffic_bytes()
    updates = [update.tokens for update in volunteer.events_of(events.UpdateReady)]
    speeds = [progress.tokens_per_s for progress in volunteer.events_of(events.TrainingProgress)]
    print_progress(f"the run rests after round {rest_round} and {bytes_until_rest:,} bytes")

    rest_s = _WATCHED_REST_ROUNDS * charter.training.round_seconds
    time.sleep(rest_s)
    rest = {"watched_s": rest_s, "rounds": volunteer.round - rest_round, "bytes": traffic_bytes() - bytes_until_rest}
    before = read_counts(volunteer, machines.server)

    machines.run_as_founder("run", "finish", machines.invite, "--identity", "run-founder.key")
    assert volunteer.end(limit_s=_LIMIT_S) == 0, volunteer.stderr
    return {
        "planned_tokens_per_s": charter.weights.round_tokens / charter.training.round_seconds,
        "tokens_per_s": median(speeds),
        "update_tokens": updates,
        "rest_round": rest_round,
        "rest": rest,
        "join_quote_bytes": quoted_by_join(volunteer),
        "bytes_until_rest": bytes_until_rest,
        "traffic_bytes": traffic_bytes(),
        "before_finish": before,
        "after_finish": read_counts(volunteer, machines.server),
    }


def bars(result: dict[str, Any]) -> dict[str, bool]:
    before = result["before_finish"]
    after = result["after_finish"]
    errors = [result["traffic_bytes"] / result[f"{command}_quote_bytes"] - 1 for command in ("found", "join")]
    return {
        "the traffic is within 20 % of both quotes": all(abs(error) <= TOLERANCE for error in errors),
        "the run rests, and status says so": not result["rest"]["rounds"] and "rests" in before["status_lines"][0],
        "status agrees with the page before the finish": before["status"] == before["page"],
        "status agrees with the page after the finish": after["status"] == after["page"],
        "status says how to talk to the model": any("tapestry sample" in line for line in after["status_lines"]),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", help="a shorter plan than the tutorial's, such as 40k")
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run and the machines' screens")
    options = parser.parse_args()
    become_root_of_a_user_namespace()
    plan = ("--tokens", options.tokens) if options.tokens else ()
    result: dict[str, Any] = {"command": " ".join(["python -m tests.lab.quote.real", *plan]), "machine": fingerprint()}

    with tempfile.TemporaryDirectory() as scratch, chdir(options.folder or scratch):
        tutorial.prepare_text(tutorial.PYTHIA)
        founded = tutorial.found("run", tutorial.PYTHIA, *plan)
        result |= {"model": tutorial.PYTHIA, "found_quote_bytes": founded.printed["costs"]["traffic_bytes"]}
        with lab.start_lab(TOPOLOGY) as network, ExitStack() as stack:
            result |= play(network, Machines(network, stack), founded.charter)

    met = bars(result)
    print(to_json(result | {"bars": met}))
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
