"""Simulates what one slow link costs the other PCs of a 1 B run: `make lab NAME=straggler`.

A server and eight PCs train. After an hour the link of one PC falls to a low rate, and stays there. Each row has the
next two hours, and fails if rounds pause for long, or if the other PCs count less than without the fault.
"""

import asyncio
import math
import sys
from collections.abc import Callable
from itertools import pairwise, product
from unittest.mock import patch

from benchmarks.harness import fingerprint, to_json
from benchmarks.home import charters, play
from benchmarks.home.day import DAY_S, HOUR_S, Host, Setup, Stay
from benchmarks.home.links import Direction
from benchmarks.home.log import Log
from benchmarks.home.machine import Machine

PCS = 8
AT_S = HOUR_S
END_S = 3 * HOUR_S
SLOW_PCS = {"behind NAT": PCS, "an owner": 2, "the leader": 1}
SLOW_MBIT = (3.6, 100.0), (0.9, 100.0), (0.9, 0.9)
MIN_SHARE = 0.99
LONGEST_PAUSE_S = 900


def measure(slow: int, up_mbit: float, down_mbit: float) -> dict[str, float]:
    """Simulate the run with PC number `slow` on the given rates, and return the figures after its link slows down."""
    hosts = [Host(kind="server", up_bps=1e9, down_bps=1e9, stays=(Stay(0.0, math.inf),))]
    for number in range(1, PCS + 1):
        stays = (Stay(30.0 * number, math.inf),)
        fault = "idle" if number == slow else ""  # outside rough runs this only keeps its tokens out of the log
        link = {"up_bps": 20e6, "down_bps": 100e6, "is_dialable": number <= 3}
        hosts.append(Host(kind="steady", speed=1.0, stays=stays, fault=fault, **link))
    logs = list[Log]()
    live = play._run_machines

    async def with_slow_link(machines: list[Machine], log: Log, end_s: float, notify: Callable[[str], None]) -> None:
        async def slow_down() -> None:
            await asyncio.sleep(AT_S)
            link = list(log.links.values())[slow]
            for direction, mbit in ((link.up, up_mbit), (link.down, down_mbit)):
                direction._advance()
                direction.bytes_per_s = Direction(mbit * 1e6).bytes_per_s

        logs.append(log)
        await asyncio.gather(live(machines, log, end_s, notify), slow_down())

    links = {"up_mbit": 20.0, "down_mbit": 100.0, "server_mbit": 1000.0}
    setup = Setup(peers=PCS, days=END_S / DAY_S, seed=0, nat_share=0.6, night_share=0.0, **links)
    with patch.object(play, "_run_machines", with_slow_link):
        play.play(charters.from_options(None, None, "today", setup), setup, lambda text: None, hosts=hosts)
    assert not logs[0].forks
    assert not logs[0].errors
    pairs = [(a, b) for a, b in pairwise(logs[0].rounds()) if b.at_s > AT_S]
    return {
        "up_mbit": up_mbit,
        "down_mbit": down_mbit,
        "rounds": len(pairs),
        "longest_pause_s": round(max(END_S - pairs[-1][1].at_s, *(b.at_s - a.at_s for a, b in pairs))),
        "others_tokens_per_s": round(sum(b.tokens for _, b in pairs) / (pairs[-1][1].roster_s - pairs[0][0].roster_s)),
    }


def main() -> None:
    rows = [{"slow_pc": "none", **measure(PCS, 20.0, 100.0)}]
    for name, rates in product(SLOW_PCS, SLOW_MBIT):
        rows.append({"slow_pc": name, **measure(SLOW_PCS[name], *rates)})
        print(rows[-1], file=sys.stderr)
    print(to_json({"command": "python -m tests.lab.straggler", "machine": fingerprint(), "rows": rows}))
    min_tokens_per_s = MIN_SHARE * rows[0]["others_tokens_per_s"]
    sys.exit(
        any(row["others_tokens_per_s"] < min_tokens_per_s or row["longest_pause_s"] > LONGEST_PAUSE_S for row in rows)
    )


if __name__ == "__main__":
    main()
