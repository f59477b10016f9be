"""A bootstrap node (a run's server) has a state folder for each run.

Release 0.1 used one folder for all runs. Runs that may have begun there stay there, because their invites contain the
id of the key in that folder.
"""

import os
from pathlib import Path

import pytest

from peers.running.state_folders import bootstrap_folder
from tests.governing import change_charter
from tests.unit.charter import samples


@pytest.fixture
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "tapestry"


def folder_of_run(name: str, *, created_s: int) -> Path:
    run = {"name": name, "created": created_s, "expires": created_s + 1000}
    return bootstrap_folder(change_charter(samples.charter(), run=run))


def write_file(path: Path, *, modified_s: int) -> None:
    path.write_text("x")
    os.utime(path, (modified_s, modified_s))


def test_each_run_has_a_folder_of_its_own(state_home: Path) -> None:
    spring = folder_of_run("spring", created_s=1000)
    autumn = folder_of_run("autumn", created_s=1000)

    assert spring != autumn
    assert spring.parent == state_home
    assert autumn.parent == state_home
    assert folder_of_run("spring", created_s=1000) == spring


def test_runs_of_the_shared_folder_keep_their_key(state_home: Path) -> None:
    shared = state_home / "bootstrap"
    shared.mkdir(parents=True)
    write_file(shared / "identity.key", modified_s=1500)
    write_file(shared / "ledger.jsonl", modified_s=2000)

    # Both runs were founded before the old release last wrote to the folder.
    assert folder_of_run("spring", created_s=1000) == shared
    assert folder_of_run("summer", created_s=1800) == shared

    # Later writes by those runs do not draw a newer run into it.
    write_file(shared / "ledger.jsonl", modified_s=9000)
    assert folder_of_run("autumn", created_s=3000) != shared
    assert folder_of_run("spring", created_s=1000) == shared
