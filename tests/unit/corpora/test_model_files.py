"""A model's other files, such as its tokenizer and licence, pass between peers, and are checked against the charter.

The founder's node unpacks them from the file of initial weights. Others fetch them from any peer that has them.
"""

from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.corpora import model_files
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError
from swarm.sovereignty.permit import Kind
from tests.initial_weights import write_initial_weights
from tests.unit.corpora.corpus_swarm import CorpusSwarm, in_virtual_time, make_random_corpus

FILES = {"tokenizer.json": b"t" * 1_500_000, "LICENSE": b"Keep it.", "NOTICE": b"", "more/tools.jinja": b"{{ x }}"}
DIGEST = model_files.digest_over(FILES)


@pytest.fixture
def initial_weights(tmp_path: Path) -> Path:
    write_initial_weights(tmp_path / "initial", np.zeros(4, np.float32), FILES)
    return tmp_path / "initial"


@pytest.fixture
def founders_files(initial_weights: Path, tmp_path: Path) -> CorpusFolder:
    folder = model_files.unpack(initial_weights, DIGEST, tmp_path / "founder")
    assert folder is not None
    return folder


@pytest.fixture
def swarm(tmp_path: Path) -> CorpusSwarm:
    """A swarm whose charter names `FILES`."""
    swarm = CorpusSwarm(make_random_corpus(tmp_path / "corpus", 10))
    charter = swarm.run.charter
    swarm.run = Run(replace(charter, model=replace(charter.model, files_digest=DIGEST)))
    return swarm


def test_files_with_another_digest_are_not_unpacked(initial_weights: Path, tmp_path: Path) -> None:
    assert model_files.unpack(initial_weights, "0" * 64, tmp_path / "founder") is None


@in_virtual_time
async def test_model_files_are_transferred_and_damaged_ones_are_fetched_again(
    swarm: CorpusSwarm, founders_files: CorpusFolder, tmp_path: Path
) -> None:
    state = tmp_path / "state"
    empty_peer = await swarm.add_source(1)
    founder = await swarm.add_source(2, founders_files)
    caller = swarm.caller()

    assert await model_files.fetch(caller, [empty_peer], swarm.run.charter, state, swarm.report) is None

    # The first pass fetches everything and then damages the licence, which the second pass repairs.
    for _ in range(2):
        assert model_files.open_verified(state, DIGEST) is None
        folder = await model_files.fetch(caller, [empty_peer, founder], swarm.run.charter, state, swarm.report)
        assert folder is not None
        assert model_files.open_verified(state, DIGEST) is not None
        assert {name: (folder.path / name).read_bytes() for name in FILES} == FILES
        (folder.path / "LICENSE").write_bytes(b"Sell it.")

    sent_bytes = swarm.ledgers[founder].totals
    assert sent_bytes[Kind.MODEL_FILES] > founders_files.contents.bytes
    assert not sent_bytes[Kind.CORPUS], "the ledger does not list them as text"


@in_virtual_time
async def test_only_untrained_weights_may_exceed_the_size_limit(
    swarm: CorpusSwarm, founders_files: CorpusFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = await swarm.add_source(2, founders_files)
    caller = swarm.caller()
    model = swarm.run.charter.model

    async def fetch(parameters: int) -> CorpusFolder | None:
        charter = replace(swarm.run.charter, model=replace(model, parameters=parameters))
        return await model_files.fetch(caller, [founder], charter, tmp_path / "state", swarm.report)

    monkeypatch.setattr(model_files, "MAX_BYTES", 10**6)
    with pytest.raises(ModelError, match="more than 1 MB"):
        await fetch(model.parameters)

    # Pretend that the large file holds untrained weights, such as a vision tower. Those may be as large as the model.
    monkeypatch.setattr(model_files, "UNTRAINED_NAME", "tokenizer.json")
    with pytest.raises(ModelError, match="larger than its model"):
        await fetch(parameters=1)
    assert await fetch(parameters=10**8) is not None
