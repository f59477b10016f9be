"""A bootstrap node's own folder: one for each run, except for runs that began in the folder shared by all."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.running.state_folders import bootstrap_folder
from swarm.charter.manifest import Charter
from tests.unit.charter import samples


def _charter(name: str, created: int) -> Charter:
    charter = samples.charter()
    return replace(charter, run=replace(charter.run, name=name, created=created, expires=created + 1000))


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "tapestry"


def test_each_run_has_a_folder_of_its_own(home: Path) -> None:
    spring = bootstrap_folder(_charter("spring", 1000))
    autumn = bootstrap_folder(_charter("autumn", 1000))
    assert spring != autumn
    assert {spring.parent, autumn.parent} == {home}
    assert spring == bootstrap_folder(_charter("spring", 1000))


def test_runs_of_the_shared_folder_keep_their_key(home: Path) -> None:
    shared = home / "bootstrap"
    shared.mkdir(parents=True)
    for name, written_s in (("identity.key", 1500), ("ledger.jsonl", 2000)):
        (shared / name).write_text("x")
        os.utime(shared / name, (written_s, written_s))
    assert bootstrap_folder(_charter("spring", 1000)) == shared
    assert bootstrap_folder(_charter("summer", 1800)) == shared
    os.utime(shared / "ledger.jsonl", (9000, 9000))  # the run "spring" is still active
    assert bootstrap_folder(_charter("autumn", 3000)) != shared
    assert bootstrap_folder(_charter("spring", 1000)) == shared
