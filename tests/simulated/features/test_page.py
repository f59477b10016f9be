"""Tests of the public page of a simulated run, with real records, peers' display names, a ban and a rollback."""

import asyncio
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.cli.run.ban import ban_peers
from peers.running.consent import remember_name
from peers.tools.page.figures import Figures
from peers.tools.page.page import FigureTracker, SourceStatus
from swarm.charter.manifest import Corpus, Data
from swarm.charter.restart import new_restart
from swarm.errors import ProtocolError, UsageError
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.node.discovery.naming import Naming
from swarm.storage.name_registry import load_names, read_name
from swarm.storage.store import DiskStore
from swarm.storage.tokens import TokensOnRecord
from tests.governing import make_amendment, make_revocation
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.scoring import keep_reporting_loss
from tests.simulated.steering import run_as_member, sign_as_founder
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, with_timed_rounds

TEXT = Corpus(name="text", digest="ab" * 32, bytes=1, tokens=1, licences=("CC0-1.0",))
NOW_S = CREATED_S + 5000


class Named:
    """Runs the service for display names in simulated peers, as the node process does."""

    def __init__(self, sim: Simulation, folder: Path) -> None:
        self.sim = sim
        self.folder = folder
        self.said: list[str] = []
        self.tasks: dict[int, asyncio.Task[None]] = {}

    def start(self, number: int, name: str | None = None) -> None:
        peer = self.sim.peers[number]
        state = self.folder / str(number)
        state.mkdir(exist_ok=True)
        remember_name(state, name)
        engine = peer.engine
        now_s = CREATED_S + asyncio.get_running_loop().time()
        assert engine is not None
        if number in self.tasks:
            self.tasks[number].cancel()
        engine.naming = Naming(self.sim.run_info, peer.identity, "DE", state, now_s, self.said.append)
        self.tasks[number] = asyncio.create_task(engine.naming.keep(engine.caller, lambda: engine.ctx))

    def kept(self, number: int) -> dict[int, str]:
        numbers = {peer.id: each for each, peer in self.sim.peers.items()}
        found = load_names(self.folder / str(number))
        return {numbers[sealed.author]: read_name(sealed, self.sim.run_info.id).name for sealed in found}

    def stop(self) -> None:
        for task in self.tasks.values():
            task.cancel()


def test_auxiliary_peers_keep_the_newest_name_of_each_contributor(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat={2}, rounds=1)
        await sim.start(3, trains=False)
        named = Named(sim, tmp_path)
        for number, name in ((1, "attic"), (2, "cellar"), (3, "never counted"), (0, None)):
            named.start(number, name)
        await wait_until(lambda: named.kept(0) == named.kept(3) == {1: "attic", 2: "cellar"})
        assert not any(b"attic" in sim.decided(0, number).record for number in range(1, sim.committed(0) + 1))

        named.tasks[2].cancel()
        await say_goodbye(sim, 2)
        named.start(0)  # the keeper restarts
        named.start(1, "")
        await wait_until(lambda: named.said)
        assert named.kept(0) == {1: "", 2: "cellar"}
        assert b"attic" not in (tmp_path / "0/names").read_bytes()

        caller = round_context(sim, 1).peer.caller
        keeper = sim.peers[0].id
        held = await caller.ask(keeper, wire.GetNames(b""), wire.NamesAre, 10_000, 5.0)
        assert await caller.ask(keeper, wire.GetNames(held.digest), wire.Missing, 10_000, 5.0) == wire.Missing()
        abroad = wire.seal(sim.peers[1].identity, wire.Name(sim.run_info.id, "pc", "JP", 1))
        for sealed in (abroad, *(each for each in held.names if each.author == sim.peers[2].id)):
            with pytest.raises((StreamLostError, ProtocolError)):
                await caller.ask(keeper, wire.TellName(sealed), wire.NameTaken, 10_000, 5.0)
        named.stop()
        await sim.finish()

    run_virtual(main())


def test_ban_by_name_needs_a_unique_match_and_all_name_keepers_online(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_timed_run(3, rounds=1)
        await sim.start(4, trains=False)
        named = Named(sim, tmp_path)
        names = {1: "attic", 2: "Attic", 3: "<b>"}
        for number in range(4):
            named.start(number, names.get(number))
        await wait_until(lambda: named.kept(0) == names)
        await run_more_rounds(sim, 2)
        with pytest.raises(UsageError, match="keeps the names does not answer"):
            await run_as_member(sim, partial(ban_peers, ["<b>"], "why"))
        named.start(4)
        with pytest.raises(UsageError, match="'attic' fits 2 peers") as refused:
            await run_as_member(sim, partial(ban_peers, ["<b>", "attic"], "why"))
        assert f"{sim.peers[2].id}  open  Attic" in refused.value.__notes__[0]
        result = await run_as_member(sim, partial(ban_peers, [" <b> "], "why"))
        assert result.fields["in_force"]
        assert result.lines[0] == f"ban {sim.peers[3].id}, a volunteer named '<b>'"
        named.stop()
        await finish_and_check(sim)

    run_virtual(main())


class Copy:
    """The records of peer 0 in a real folder, and a page of that folder."""

    def __init__(self, sim: Simulation, folder: Path) -> None:
        self.sim = sim
        self.store = DiskStore(folder)
        self.now_s = float(NOW_S)
        self.page = self.new_page("sums")

    def new_page(self, name: str) -> FigureTracker:
        return FigureTracker(self.sim.run_info, self.store.folder, self.store.folder / name, None, lambda: self.now_s)

    async def figures(self, names: tuple[wire.Sealed, ...] = ()) -> Figures:
        source = self.sim.peers[0].store
        for number in self._numbers():
            if self.store.load_record(number) != (data := source.load_record(number)):
                self.store.set_aside_record(number)
                if data is not None:
                    await self.store.save_record(number, data)
                    os.utime(self.store.folder / "records" / f"{number:09d}", (self.now_s, self.now_s))
        if (restarts := source.load_restarts()) is not None:
            await self.store.save_restarts(restarts)
        found = await self.page.refresh(SourceStatus(names), lambda text: None)
        assert found is not None
        return found

    def _numbers(self) -> Iterator[int]:
        number = 1
        while self.store.load_record(number) or self.sim.peers[0].store.load_record(number):
            yield number
            number += 1


def test_page_shows_a_finished_run_as_finished(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_timed_run(1, rounds=1)
        copy = Copy(sim, tmp_path)
        rules = sim.run_info.rules
        await sim.peers[0].store.save_document("end", make_amendment(rules, MEMBER_KEYS[:1], run={"final_rounds": 2}))
        await wait_until(lambda: round_context(sim, 0).head.rules.last_round)
        assert (await copy.figures()).state == "training"
        await sim.until_round(round_context(sim, 0).head.rules.last_round, 0)
        assert (await copy.figures()).state == "finished"
        await sim.finish()

    run_virtual(main())


def check_credit(sim: Simulation, figures: Figures) -> None:
    rounds = {n: sum(n in counted_peers(sim, 0, at) for at in range(1, figures.round + 1)) for n in sim.peers}
    expected = {sim.peers[number].id: (1000 * count, count) for number, count in rounds.items() if count}
    assert {each.peer: (each.tokens, each.rounds) for each in figures.credit} == expected
    on_record = TokensOnRecord(sim.charter, sim.peers[0].store.load_record)
    assert figures.tokens == on_record.at(figures.round, bytes.fromhex(figures.record))


def test_the_page_follows_a_jump_a_rollback_a_ban_and_a_pause(tmp_path: Path) -> None:
    async def main() -> None:
        sim = Simulation(
            with_timed_rounds(replace(make_charter(1, ceiling_s=10.0), data=Data(corpora=(TEXT,))), ROUND_S)
        )
        copy = Copy(sim, tmp_path)
        await sim.start(0, trains=False)
        assert (await copy.figures()).state == "waiting"
        for number in (1, 2):
            await sim.start(number)
        await sim.until_round(1)
        scoring = [asyncio.create_task(keep_reporting_loss(sim, n, lambda at: 6.0 if at >= 4 else 3.0)) for n in (1, 2)]
        await sim.until_round(7)
        names = tuple(wire.seal(sim.peers[n].identity, wire.Name(sim.run_info.id, "pc", "DE", 1)) for n in (1, 2))
        jumped = await copy.figures(names)
        check_credit(sim, jumped)
        assert (jumped.state, jumped.training, jumped.loss) == ("training", 2, 6.0)
        assert jumped.alarm is not None
        assert jumped.alarm.before == 4
        assert [(each.name, each.peers) for each in jumped.countries] == [("Germany", 2)]
        assert await copy.page.refresh(SourceStatus(names), lambda text: None) is None

        for task in scoring:
            task.cancel()
        voting_peers = [("", sim.peers[0].id)]
        record = sim.decided(0, 3).digest.hex()
        restart = new_restart(
            sim.charter, term=1, round_number=3, record=record, voting_peers=voting_peers, witnesses=()
        )
        for number in sim.peers:
            round_context(sim, number).replica.receive_restarts((sign_as_founder(sim, restart),))
        await wait_until(lambda: all(round_context(sim, number).voter_set.term for number in sim.peers))
        await run_more_rounds(sim, 2)
        back = await copy.figures(names)
        check_credit(sim, back)
        assert back.alarm is None
        assert [(each.round, each.lost_rounds) for each in back.rollbacks] == [(3, 4)]
        assert await copy.new_page("other").refresh(SourceStatus(names), lambda text: None) == back

        await copy.store.save_document("ban", make_revocation(sim.run_info.id, sim.peers[2].id, MEMBER_KEYS[:1]))
        shown = {each.peer: (each.name, each.is_banned) for each in (await copy.figures(names)).credit}
        assert shown == {sim.peers[1].id: ("pc", False), sim.peers[2].id: ("", True)}
        await sim.finish()
        await copy.figures()
        copy.now_s += 61
        assert [(found := await copy.figures()).state, found.training] == ["paused", 0]
        copy.now_s = sim.charter.run.expires
        assert (await copy.figures()).state == "expired"

    run_virtual(main())
