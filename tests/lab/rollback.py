"""Measures how long the public run takes to recover from a rollback: `make lab NAME=rollback`.

The simulated run of `tapestry bench home` goes back to a state that only its server has.

All PCs are on, and download the state at once over shared links, in virtual time. Prints the minutes from the rollback
to its record, and until the first PC, half of them and all of them count again. Fails if one does not within the limit.
"""

import argparse
import asyncio
import sys
from collections.abc import Callable
from unittest.mock import patch

from msgspec.structs import replace

from benchmarks.harness import fingerprint, to_json
from benchmarks.home import charters, play
from benchmarks.home.day import DAY_S, MINUTE_S, Setup
from benchmarks.home.log import Log
from benchmarks.home.machine import Machine
from swarm import events
from swarm.chain.position import stored_digest
from swarm.charter import restart as restarts
from swarm.clock import monotonic_s

AT_S = 100 * MINUTE_S
"""The time of the rollback."""
LIMIT_S = 60 * MINUTE_S
"""The time that the PCs have to count again. The simulated server loses power after it."""
TARGET_ROUND = 2
"""The round to go back to. Most PCs join after it, so they do not have its state."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=50)
    peers = parser.parse_args().peers
    live = play._run_machines
    counted_before: set[str] = set()
    again_s: dict[str, float] = {}
    commits_s: list[float] = []

    async def with_rollback(machines: list[Machine], log: Log, end_s: float, notify: Callable[[str], None]) -> None:
        async def roll_back() -> None:
            await asyncio.sleep(AT_S)
            ctx = machines[0]._engine.ctx
            record = stored_digest(ctx.replica.store.load_record, TARGET_ROUND).hex()
            charter = ctx.run.genesis.charter
            restart = restarts.new_restart(
                charter, term=1, round_number=TARGET_ROUND, record=record, voting_peers=[("", ctx.me)], witnesses=()
            )
            unsigned = restarts.SignedRestart(restart=replace(restart, undoes=ctx.head.round - TARGET_ROUND))
            ctx.replica.receive_restarts((restarts.encode(restarts.sign_restart(unsigned, charter, charters.FOUNDER)),))

        await asyncio.gather(live(machines, log, end_s, notify), roll_back())

    def see(number: int, event: events.AnyEvent) -> None:
        if number or not isinstance(event, events.RoundCommitted | events.RoundEmpty):
            return
        counted = getattr(event, "contributors", ())
        since_s = monotonic_s() - AT_S
        if since_s < 0:
            counted_before.update(counted)
            return
        commits_s.append(since_s)
        for peer in counted_before.intersection(counted):
            again_s.setdefault(peer, since_s)

    links = {"up_mbit": 20.0, "down_mbit": 100.0, "server_mbit": 1000.0}
    setup = Setup(peers=peers, days=(AT_S + LIMIT_S) / DAY_S, seed=0, nat_share=0.8, night_share=0.0, **links)
    with patch.object(play, "_run_machines", with_rollback):
        play.play(
            charters.from_options(None, None, "today", setup), setup, lambda text: print(text, file=sys.stderr), see
        )
    minutes = [round(seconds / MINUTE_S, 1) for seconds in sorted(again_s.values())]
    assert minutes, "no PC counts again"
    figures = {"peers": len(counted_before), "back": len(minutes), "record_min": round(commits_s[0] / MINUTE_S, 1)}
    figures |= {"first_min": minutes[0], "half_min": minutes[len(minutes) // 2], "all_min": minutes[-1]}
    print(to_json({"command": "python -m tests.lab.rollback", "machine": fingerprint(), **figures}))
    sys.exit(len(minutes) < len(counted_before))


if __name__ == "__main__":
    main()
