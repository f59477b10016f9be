"""Folders that all export tests share. No test may change them."""

from pathlib import Path

import pytest

from tests.unit.peers.tools.build.inputs import write_model_state_folder
from tests.unit.peers.tools.export.adopted_run import make_chat_model, tapestry_json, write_adopted_state_folder


@pytest.fixture(scope="session")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A small pretrained chat model."""
    return make_chat_model(tmp_path_factory.mktemp("export") / "checkpoint")


@pytest.fixture(scope="session")
def adopted_state(checkpoint: Path) -> Path:
    """A peer's state folder after two rounds of a run that began from `checkpoint`."""
    return write_adopted_state_folder(checkpoint.with_name("state"), checkpoint)


@pytest.fixture(scope="session")
def exported_model(adopted_state: Path) -> Path:
    """The model that `tapestry export` writes from that state folder."""
    report = tapestry_json("export", adopted_state, "--out", adopted_state.with_name("exported"))
    return Path(report["folder"])


@pytest.fixture(scope="session")
def byte_model_state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A peer's state folder after two rounds of a new model, whose tokens are bytes and whose context has 128."""
    state = tmp_path_factory.mktemp("bytes") / "state"
    write_model_state_folder(state)
    return state
