"""`python -m tests.lab.screens.page_cost`: the CPU seconds of the public page at the size of a large run.

The records that are read are real and signed, with 1,000 participants. The sums of 26,000 earlier rounds are made up.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.harness import fingerprint, to_json
from peers.running.credit.records import Records
from peers.running.credit.sums import Credit, Point, Sums
from peers.tools.page.markup import render_files
from peers.tools.page.page import FigureTracker, SourceStatus
from peers.tools.page.server import Server
from swarm.chain.position import ChainPosition
from swarm.net import wire
from swarm.storage.store import DiskStore
from tests.simulation import CREATED_S, peer_identity
from tests.unit.chain.compact_rosters import RUN, RoundBuilder

PARTICIPANTS = 1000
PEERS = 5000
ROUNDS = 26_000
RECORDS = 10
_COPIES = 11


def cpu_s(work: Callable[[], object]) -> float:
    began_s = time.process_time()
    work()
    return round(time.process_time() - began_s, 4)


def measure(folder: Path) -> dict[str, object]:
    store = DiskStore(folder)
    position = ChainPosition.genesis(RUN)
    records = list[bytes]()
    for _ in range(2 * RECORDS):  # more than `read_roster` remembers
        records.append(RoundBuilder(PARTICIPANTS, position).record())
        position = ChainPosition.after(RUN, position.verify(RUN, records[-1]))
    for number, record in enumerate(records[:RECORDS], 1):
        asyncio.run(store.save_record(number, record))
    sums = Sums(RUN.id)
    record_s = cpu_s(lambda: sums.extend(Records(RUN, folder), RECORDS)) / RECORDS
    assert (sums.now.round, len(sums.now.credit)) == (RECORDS, PARTICIPANTS)

    keys = [peer_identity(number) for number in range(PEERS)]
    sums.now.credit |= {key.peer_id: Credit(10**6, 9, 1, "open", "") for key in keys[PARTICIPANTS:]}
    sums.points = [Point(number, number * 10**6, 3 + 9 / (number + 1)) for number in range(ROUNDS)]
    sums.copies = [sums.now.copy() for _ in range(_COPIES)]
    sums.save(folder / "sums")
    source_status = SourceStatus([wire.seal(key, wire.Name(RUN.id, "attic-tower", "DE", 1)) for key in keys])
    pages = list[FigureTracker]()

    def refresh() -> None:
        if not pages:
            pages.append(FigureTracker(RUN, folder, folder / "sums", None, lambda: CREATED_S))
        figures = asyncio.run(pages[0].refresh(source_status, lambda text: None))
        if figures is not None:
            Server().show(render_files(figures))

    start_s = cpu_s(refresh)
    idle_s = cpu_s(refresh)
    asyncio.run(store.save_record(RECORDS + 1, records[RECORDS]))
    return {
        "seats": PARTICIPANTS,
        "peers": PEERS,
        "rounds": ROUNDS,
        "sums_bytes": (folder / "sums").stat().st_size,
        "cpu_s": {"one_record": record_s, "start": start_s, "no_new_round": idle_s, "new_round": cpu_s(refresh)},
    }


def main() -> int:
    with tempfile.TemporaryDirectory() as folder:
        result = {"command": "python -m tests.lab.screens.page_cost", "machine": fingerprint(), **measure(Path(folder))}
    print(to_json(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
