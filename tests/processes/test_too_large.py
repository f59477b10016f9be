"""Tests that a newcomer learns from the charter that a run is too large for its machine, and downloads nothing."""

from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from swarm import events
from tests.processes.conftest import Bootstrap
from tests.processes.credentials import Credentials
from tests.processes.starting import start_peer

HUGE_PARAMETER_COUNT = 10**11


def test_a_newcomer_is_refused_right_after_the_charter(cleanup: ExitStack, tmp_path: Path) -> None:
    # The charter only claims this size. The bootstrap node holds no model, so it does not notice.
    credentials = Credentials(tmp_path / "credentials")
    huge_model = replace(credentials.charter.model, parameters=HUGE_PARAMETER_COUNT)
    credentials.charter = replace(credentials.charter, model=huge_model)
    credentials.charter_path = credentials.sign(credentials.charter, tmp_path / "large.toml")
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    cleanup.callback(bootstrap.kill)

    peer = start_peer(cleanup, tmp_path / "ada", "--join", bootstrap.start(), *credentials.of("ada").options())

    assert peer.end() == 1
    assert "TB of free memory, and this machine has" in peer.stderr.splitlines()[-1]
    assert peer.events_of(events.CharterReady)
    assert not peer.events_of(events.StateReady)
    assert not list((peer.state / "download").glob("*"))
