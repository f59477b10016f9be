"""Tests that a run's public page warns that it may be out of date when its source cannot know the latest round.

`tapestry page` mirrors records from the nodes that it reaches, and renders its figures as JSON and as HTML.
"""

import asyncio
import json
import math
from pathlib import Path
from typing import Any, cast

import pytest
from typer.testing import CliRunner

from benchmarks.memory_network import run_virtual
from peers.cli.app import app
from peers.tools.page.markup import FIGURES, INDEX, render_files
from peers.tools.page.mirror import Mirror
from peers.tools.page.page import FigureTracker
from swarm.charter import files
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.memory_store import MemoryStore
from tests.charters import consortium_charter
from tests.simulated.features.helpers import ONE_CHUNK
from tests.simulated.steering import InMemoryEntrance
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation
from tests.unit.peers.tools.export.visitor import VISITOR_ID, make_visitor_download, simulate_rounds

WARNING = "This page may be out of date"


def ignore(text: str) -> None:
    """Discard a progress message."""


async def publish_page(sim: Simulation, reachable: list[PeerId], folder: Path) -> tuple[dict[str, Any], str]:
    """Update the mirror in `folder` from some nodes, and return the figures and the HTML of its page."""
    run = sim.run_info
    caller = make_visitor_download(sim)._caller
    unused = cast(Any, None)
    invite = Invite(run.id, (f"/ip4/127.0.0.1/tcp/1/p2p/{reachable[0]}",))
    mirror = Mirror(invite, folder, member_key=None, report=ignore)
    mirror._next_dht_read_s = math.inf  # the in-memory network has no DHT
    entrance = InMemoryEntrance(run, b"", reachable, caller, {}, MemoryStore(), unused, unused)
    await mirror._update(entrance, VisitorChain(run, caller, ignore, mirror._store))

    tracker = FigureTracker(run, folder, sums_path=folder / "sums", invite=None, wall_clock=lambda: CREATED_S + 5000)
    figures = await tracker.refresh(mirror.status, ignore)
    assert figures is not None
    page_files = render_files(figures)
    return json.loads(page_files[FIGURES]), page_files[INDEX].decode()


def test_page_that_reaches_only_the_bootstrap_node_warns_and_keeps_its_rounds(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await simulate_rounds(consortium_charter(genesis=3, elements=ONE_CHUNK), 2)
        training_peers = [peer.id for peer in sim.peers.values()]
        # The charter does not name this witness, so it gets no records, like a consortium's bootstrap node.
        bootstrap_node = await sim.start_witness(7)

        figures, html = await publish_page(sim, [bootstrap_node.id], tmp_path)
        assert figures["round"] == 0
        assert figures["may_be_behind"]
        assert WARNING in html
        assert "State unknown" in html
        assert "Waiting for the first round" not in html

        figures, html = await publish_page(sim, training_peers, tmp_path)
        assert figures["round"] == 2
        assert not figures["may_be_behind"]
        assert WARNING not in html

        figures, html = await publish_page(sim, [bootstrap_node.id], tmp_path)
        assert figures["round"] == 2
        assert figures["may_be_behind"]
        assert "end at round 2" in html
        await sim.finish()

    run_virtual(main())


def test_page_that_reaches_only_a_partitioned_peer_warns(tmp_path: Path) -> None:
    async def main() -> None:
        sim = Simulation(consortium_charter(genesis=3, elements=ONE_CHUNK))
        cut_off, second, third = await asyncio.gather(sim.start(0), sim.start(1), sim.start(2))
        await sim.until_round(2)
        sim.network.partition([cut_off.id, VISITOR_ID], [second.id, third.id])
        await sim.until_round(5, second.number, third.number)

        figures, html = await publish_page(sim, [cut_off.id], tmp_path)

        assert figures["round"] < 5
        assert WARNING in html
        await sim.finish()

    run_virtual(main())


def test_page_built_from_a_consortiums_run_folder_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "run").mkdir()
    charter = sign_charter(SignedCharter(charter=consortium_charter(genesis=3, elements=ONE_CHUNK)), MEMBER_KEYS[0])
    files.write(tmp_path / "run/charter.toml", charter)

    result = CliRunner().invoke(app, ["page", str(tmp_path / "run"), "--out", str(tmp_path / "site"), "--json"])

    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["may_be_behind"]
    assert "further than round 0" in result.stderr
    assert WARNING in (tmp_path / "site" / INDEX).read_text()
