"""A model's files pass from the initial-weights file to a node and between peers, checked against the charter."""

from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.corpora import model_files
from swarm.errors import ModelError
from swarm.sovereignty.permit import Kind
from tests.initial_weights import write_initial_weights
from tests.unit.corpora.corpus_swarm import CorpusSwarm, make_random_corpus

FILES = {"tokenizer.json": b"t" * 1_500_000, "LICENSE": b"Keep it.", "NOTICE": b"", "more/tools.jinja": b"{{ x }}"}
DIGEST = model_files.digest_over(FILES)


def test_model_files_are_transferred_and_damaged_ones_are_fetched_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_initial_weights(tmp_path / "state0", np.zeros(4, np.float32), FILES)
    assert model_files.unpack(tmp_path / "state0", "0" * 64, tmp_path / "node") is None
    source = model_files.unpack(tmp_path / "state0", DIGEST, tmp_path / "node")
    state = tmp_path / "state"
    assert source is not None

    async def scenario() -> None:
        town = CorpusSwarm(make_random_corpus(tmp_path / "corpus", 10))
        charter = replace(town.run.charter, model=replace(town.run.charter.model, files_digest=DIGEST))
        town.run = Run(charter)
        source_peers = [await town.add(1), await town.add(2, source)]
        caller = town.caller()
        assert await model_files.fetch(caller, source_peers[:1], charter, state, town.report) is None
        for _ in range(2):
            assert model_files.open_verified(state, DIGEST) is None
            folder = await model_files.fetch(caller, source_peers, charter, state, town.report)
            assert folder is not None
            assert model_files.open_verified(state, DIGEST) is not None
            assert {name: (folder.path / name).read_bytes() for name in FILES} == FILES
            (folder.path / "LICENSE").write_bytes(b"Sell it.")
        sent = town.ledgers[source_peers[1]].totals
        assert sent[Kind.MODEL_FILES] > source.contents.bytes
        assert not sent[Kind.CORPUS]
        monkeypatch.setattr(model_files, "MAX_BYTES", 10**6)
        with pytest.raises(ModelError, match="more than 1 MB"):
            await model_files.fetch(caller, source_peers, charter, state, town.report)

        # A vision tower may exceed that limit, up to the size of the base.
        largest = max(FILES, key=lambda name: len(FILES[name]))
        monkeypatch.setattr(model_files, "UNTRAINED_NAME", largest)
        small, large = (replace(charter, model=replace(charter.model, parameters=count)) for count in (1, 10**8))
        with pytest.raises(ModelError, match="larger than its model"):
            await model_files.fetch(caller, source_peers, small, state, town.report)
        assert await model_files.fetch(caller, source_peers, large, state, town.report) is not None

    run_virtual(scenario())
