"""A plain bootstrap node's log says when the run has lost its quorum, and how it can continue."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from multiaddr import Multiaddr

from bootstrap.node import BootstrapNode
from peers.cli.bootstrap.log import ServerLog
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.net import wire
from tests.async_tests import in_virtual_time
from tests.charters import consortium_charter, founded_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RECOVER = "`tapestry run recover`"


@pytest.fixture(autouse=True)
def _at_the_charters_date(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.node.unix_s", lambda: float(CREATED_S))


class Server:
    """A plain node that does not listen, and whose DHT the test fills."""

    def __init__(
        self, charter: Charter, folder: Path, capsys: pytest.CaptureFixture[str], *, has_records: bool
    ) -> None:
        self._charter = charter
        self._capsys = capsys
        identity = peer_identity(20)
        identity.save(folder / "node.key")
        files.write(folder / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
        self._node = BootstrapNode(
            charter=folder / "charter.toml",
            identity=folder / "node.key",
            state=folder,
            listen=Multiaddr("/ip4/127.0.0.1/tcp/0"),
            sink=ServerLog(identity.peer_id, is_verbose=False).see,
        )
        if has_records:
            chain = self._node._witness.chain
            chain.position = replace(chain.position, round=4)

    async def log_with(self, online: Iterable[int], round_number: int = 5) -> str:
        """Return what the node logs in half a minute in which the members with these numbers run a peer."""
        announcements = [self._announcement(number, round_number) for number in online]
        self._node._announcements = AsyncMock(return_value=announcements)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(self._node._keep_reporting_awaited(), 35.0)
        return " ".join(self._capsys.readouterr().err.split())

    def _announcement(self, number: int, round_number: int) -> wire.Announcement:
        peer = peer_identity(number).peer_id
        signed = passports.issue(MEMBER_KEYS[number], self._charter, peer, "DE", CREATED_S + 1000, CREATED_S)
        passport = passports.encode(signed)
        return wire.Announcement("", peer, "", passport, (), round_number, 0, 0.0, "training", CREATED_S, True, ())


@in_virtual_time
async def test_node_with_records_names_the_missing_voters(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    server = Server(consortium_charter(4, members=4), tmp_path, capsys, has_records=True)
    assert RECOVER not in await server.log_with([0, 1, 2])

    log = await server.log_with([0, 1])

    assert "Waiting for m2, m3: too few members with a vote are online" in log
    assert log.count(RECOVER) == 1


@in_virtual_time
async def test_node_without_records_names_the_remedy_when_a_member_goes_after_the_first_round(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server(consortium_charter(4, members=4), tmp_path, capsys, has_records=False)
    assert RECOVER not in await server.log_with([0, 1], round_number=1)
    assert RECOVER not in await server.log_with([0, 1, 2, 3])

    log = await server.log_with([0, 1])

    assert "if rounds have stopped" in log
    assert log.count(RECOVER) == 1


@in_virtual_time
async def test_node_of_a_lone_founder_logs_each_loss_and_return_of_the_quorum(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server(founded_charter("open"), tmp_path, capsys, has_records=True)
    assert await server.log_with([0]) == ""

    for _ in range(2):
        assert (await server.log_with([])).count(RECOVER) == 1
        assert await server.log_with([0]) == "enough voters are online again"
