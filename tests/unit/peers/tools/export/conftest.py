"""Folders that all export tests share. No test may change them."""

from pathlib import Path

import pytest

from tests.unit.peers.tools.build.ground import make_state
from tests.unit.peers.tools.export.ground import make_adopted, make_chat_model, told


@pytest.fixture(scope="session")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_chat_model(tmp_path_factory.mktemp("export") / "checkpoint")


@pytest.fixture(scope="session")
def adopted(checkpoint: Path) -> Path:
    return make_adopted(checkpoint.with_name("state"), checkpoint)


@pytest.fixture(scope="session")
def exported(adopted: Path) -> Path:
    return Path(told("export", adopted, "--out", adopted.with_name("exported"))["folder"])


@pytest.fixture(scope="session")
def of_bytes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    state = tmp_path_factory.mktemp("bytes") / "state"
    make_state(state)
    return state
