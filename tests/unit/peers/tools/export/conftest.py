"""Folders that all export tests share. No test may change them."""

from pathlib import Path

import pytest

from tests.unit.peers.tools.build.inputs import write_model_state_folder
from tests.unit.peers.tools.export.adopted_run import make_chat_model, tapestry_json, write_adopted_state_folder


@pytest.fixture(scope="session")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_chat_model(tmp_path_factory.mktemp("export") / "checkpoint")


@pytest.fixture(scope="session")
def adopted(checkpoint: Path) -> Path:
    return write_adopted_state_folder(checkpoint.with_name("state"), checkpoint)


@pytest.fixture(scope="session")
def exported(adopted: Path) -> Path:
    return Path(tapestry_json("export", adopted, "--out", adopted.with_name("exported"))["folder"])


@pytest.fixture(scope="session")
def of_bytes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    state = tmp_path_factory.mktemp("bytes") / "state"
    write_model_state_folder(state)
    return state
