"""A newcomer learns from the network that a run is too large for its machine, before it downloads anything."""

from copy import copy
from pathlib import Path

import msgspec

from swarm import events
from tests.processes.commands import Peer
from tests.processes.conftest import LOOPBACK, Bootstrap
from tests.processes.credentials import Credentials

PARAMETERS = 10**11
"""More than any machine here has memory for."""


def test_a_newcomer_is_refused_right_after_the_charter(credentials: Credentials, tmp_path: Path) -> None:
    model = msgspec.structs.replace(credentials.charter.model, parameters=PARAMETERS)
    charter = msgspec.structs.replace(credentials.charter, model=model)
    large = copy(credentials)
    large.folder, large.charter = tmp_path, charter
    large.charter_path = credentials.sign(charter, tmp_path / "large.toml")
    bootstrap = Bootstrap(large, tmp_path / "bootstrap")
    argv = [*large.of("ada").options(), "--listen", LOOPBACK]
    peer = Peer(tmp_path / "ada", "--join", bootstrap.start(), *argv)
    try:
        assert peer.end() == 1
    finally:
        peer.kill()
        bootstrap.kill()
    assert "TB of free memory, and this machine has" in peer.stderr.splitlines()[-1]
    assert peer.events_of(events.CharterReady)
    assert not peer.events_of(events.StateReady)
    assert not list((tmp_path / "ada" / "download").glob("*"))
