"""Tests that the public page warns that it may be out of date when its source cannot know the latest round."""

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
from peers.tools.page.page import FigureTracker, SourceStatus
from swarm.charter import files
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.memory_store import MemoryStore
from tests.simulated.features.inline_threads import without_threads as without_threads
from tests.simulated.steering import InMemoryEntrance
from tests.simulation import CREATED_S, MEMBER_KEYS, REGIONS, Simulation, make_charter
from tests.unit.peers.tools.export.visitor import VISITOR_ID, make_visitor_download, simulate_rounds

NOTICE = "This page may be out of date"


async def published(sim: Simulation, answering: list[PeerId], folder: Path) -> tuple[dict[str, Any], str]:
    """Updates a mirror from some nodes. Returns the figures and the HTML of its page."""
    run = sim.run_info
    caller = make_visitor_download(sim)._caller
    unused = cast(Any, None)
    mirror = Mirror(Invite(run.id, (f"/ip4/127.0.0.1/tcp/1/p2p/{answering[0]}",)), folder, None, lambda text: None)
    mirror._next_dht_read_s = math.inf  # the in-memory network has no DHT
    entrance = InMemoryEntrance(run, b"", answering, caller, {}, MemoryStore(), unused, unused)
    await mirror._update(entrance, VisitorChain(run, caller, lambda text: None, mirror._store))
    return await page_of(sim, folder, mirror.status)


async def page_of(sim: Simulation, folder: Path, heard: SourceStatus) -> tuple[dict[str, Any], str]:
    page = FigureTracker(sim.run_info, folder, folder / "sums", None, lambda: CREATED_S + 5000)
    figures = await page.refresh(heard, lambda text: None)
    assert figures is not None
    made = render_files(figures)
    return json.loads(made[FIGURES]), made[INDEX].decode()


def test_page_that_reaches_only_the_bootstrap_node_warns_and_keeps_its_rounds(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await simulate_rounds(make_charter(3, regions=REGIONS[:1]), 2)
        peers = [peer.id for peer in sim.peers.values()]
        server = await sim.start_witness(7)  # no voter, so it knows as little as a consortium's

        figures, html = await published(sim, [server.id], tmp_path)
        assert (figures["round"], figures["may_be_behind"]) == (0, True)
        assert NOTICE in html
        assert "State unknown" in html
        assert "Waiting for the first round" not in html

        figures, html = await published(sim, peers, tmp_path)
        assert (figures["round"], figures["may_be_behind"]) == (2, False)
        assert NOTICE not in html

        figures, html = await published(sim, [server.id], tmp_path)
        assert (figures["round"], figures["may_be_behind"]) == (2, True)
        assert "end at round 2" in html
        await sim.finish()

    run_virtual(main())


def test_page_that_reaches_only_a_partitioned_peer_warns(tmp_path: Path) -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3, regions=REGIONS[:1]))
        late, *others = await asyncio.gather(*map(sim.start, range(3)))
        await sim.until_round(2)
        sim.network.partition([late.id, VISITOR_ID], [peer.id for peer in others])
        await sim.until_round(5, 1, 2)
        figures, html = await published(sim, [late.id], tmp_path)
        assert figures["round"] < 5
        assert NOTICE in html
        await sim.finish()

    run_virtual(main())


def test_page_built_from_a_consortiums_run_folder_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "run").mkdir()
    files.write(tmp_path / "run/charter.toml", sign_charter(SignedCharter(charter=make_charter(3)), MEMBER_KEYS[0]))
    result = CliRunner().invoke(app, ["page", str(tmp_path / "run"), "--out", str(tmp_path / "site"), "--json"])
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["may_be_behind"]
    assert "further than round 0" in result.stderr
    assert NOTICE in (tmp_path / "site" / INDEX).read_text()
