"""Stand-ins for an adapter run's frozen weights, and the state folder of a peer that has only their list of files."""

import json
import random
from pathlib import Path

from swarm.charter.model import Adapter, Model
from swarm.corpora import contents, frozen
from swarm.corpora.contents import PIECE_BYTES
from swarm.corpora.folder import CorpusFolder
from tests.unit.peers.models.stand_in_hub import COMMIT, REPO

LARGE_FILE = "model-1.safetensors"
SMALL_FILE = "model-2.safetensors"
LARGE_FILE_BYTES = 4 * PIECE_BYTES + 7


def make_weights(folder: Path, first_bytes: int = LARGE_FILE_BYTES) -> Path:
    """Write a checkpoint of random bytes, whose `LARGE_FILE` has the size `first_bytes`, and return its folder."""
    folder.mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"a": LARGE_FILE, "b": SMALL_FILE}}))
    (folder / LARGE_FILE).write_bytes(random.Random(1).randbytes(first_bytes))
    (folder / SMALL_FILE).write_bytes(random.Random(2).randbytes(1000))
    return folder


def make_state_without_weights(state: Path, weights: Path) -> tuple[Model, CorpusFolder]:
    """Return the charter's model for these weights, and the peer's empty folder into which they are to be fetched."""
    encoded = contents.encode(contents.contents_of(weights, (), [sorted(path.name for path in weights.iterdir())]))
    adapter = Adapter(rank=4, frozen_digest=contents.digest_of(encoded), frozen_bytes=contents.decode(encoded).bytes)
    (state / "model-files").mkdir(parents=True)
    (state / "model-files" / frozen.CONTENTS_NAME).write_bytes(encoded)
    model = Model(
        config_json="{}", parameters=8, schema_digest="", state_digest="", origin=f"{REPO}@{COMMIT}", adapter=adapter
    )
    return model, CorpusFolder.begin(state / frozen.FOLDER_NAME, encoded)


def flip_first_bit(path: Path) -> None:
    with path.open("r+b") as file:
        first_byte = file.read(1)[0]
        file.seek(0)
        file.write(bytes([first_byte ^ 1]))


def read_weight_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.name != contents.CONTENTS_NAME}
