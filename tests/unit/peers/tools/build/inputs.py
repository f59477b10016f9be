"""Creates the inputs of a build: a peer's state folder with a small real model, and a member's labelled text.

A *build* fine-tunes the Shared Base from a state folder into the member's own model.
"""

import asyncio
import json
import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from benchmarks.memory_network import run_virtual
from peers.data.shards.encoding import ByteEncoding, Encoding
from peers.data.shards.own import create_copy_folder, packed_text
from swarm.charter import files
from swarm.charter.manifest import Charter, Recipe
from swarm.charter.model import Model
from swarm.charter.signing import SignedCharter, sign_charter
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.processes.credentials import TINY_MODEL
from tests.simulation import MEMBER_KEYS, Simulation
from tests.unit.peers.data.own_text import make_trainer_data
from tests.unit.peers.tools.lineage.state_folders import save_first_peers_store

CONTEXT_LENGTH = 128
ROUNDS = 2
_PEERS = 3
# The names of the data sets that every `MemberData` begins with.
PRIVATE_NOTES = "notes of the ministry"
HELD_OUT_GERMAN = "held-out German"
HELD_OUT_FRENCH = "held-out French"
_VOCABULARY = {
    "de": ("der", "Fluss", "trägt", "einen", "Stein", "über", "das", "Land", "und", "schweigt"),
    "fr": ("la", "rivière", "porte", "une", "pierre", "à", "travers", "le", "pays", "silencieux"),
}


class SimulationOfRealModel(Simulation):
    """A swarm whose initial weights come from a real model instead of made-up numbers."""

    def __init__(self, charter: Charter, initial_weights_N: np.ndarray) -> None:
        super().__init__(charter)
        self._model_weights_N = initial_weights_N

    def initial_weights(self) -> np.ndarray:
        return self._model_weights_N.copy()


def write_model_state_folder(state: Path, rounds: int = ROUNDS, checkpoint: Path | None = None) -> None:
    """Simulate a run of a tiny model, and write one peer's records, means and initial weights into the new `state`.

    With a `checkpoint`, the run starts from its weights, and its tokenizer is stored where a peer keeps it.
    """
    state.mkdir(parents=True)
    charter, initial_weights_N = make_model_charter(state, checkpoint)
    simulate_run_into(state, charter, initial_weights_N, rounds)


def charter_for_tiny_model() -> Charter:
    """Return the rules of a consortium, whose model the caller must replace."""
    # A simulation's time grows with the number of chunks.
    charter = consortium_charter(_PEERS, chunk_elements=6144)
    # Builds take these settings from the run, and those of simulations only suit made-up updates.
    return change_charter(charter, training={"inner_lr": 0.002, "recipe": Recipe()})


def make_model_charter(state: Path, checkpoint: Path | None = None) -> tuple[Charter, np.ndarray]:
    """Return the charter of a tiny model or a checkpoint, and its weights. A tokenizer is stored in `state`."""
    from peers.data.tokenizer import keep_tokenizer
    from peers.models.checkpoint import adopt
    from peers.models.initial_state import initial_state

    charter = charter_for_tiny_model()
    if checkpoint is None:
        config_json = json.dumps({**TINY_MODEL, "max_position_embeddings": CONTEXT_LENGTH})
        seed = 0
        initial = initial_state(config_json, seed, charter.outer, charter.reduce)
        model_fields: dict[str, Any] = {"config_json": config_json}
    else:
        adopted = adopt(checkpoint, charter.outer, charter.reduce)
        initial = adopted.state
        model_fields = {"config_json": adopted.config_json, "tokenizer_digest": adopted.tokenizer_digest}
        keep_tokenizer(state, checkpoint, adopted.tokenizer_digest)

    model = Model(
        parameters=initial.parameters,
        schema_digest=initial.schema_digest,
        state_digest=initial.state_digest,
        **model_fields,
    )
    return msgspec.structs.replace(charter, model=model), initial.base


def simulate_run_into(state: Path, charter: Charter, initial_weights_N: np.ndarray, rounds: int) -> None:
    """Simulate three peers from the given initial weights, and write the first one's files into the folder `state`."""
    files.write(state / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))

    async def simulate() -> None:
        sim = SimulationOfRealModel(charter, initial_weights_N)
        await asyncio.gather(*(sim.start(number) for number in range(_PEERS)))
        await sim.until_round(rounds)
        save_first_peers_store(sim, state, rounds)
        await sim.finish()

    run_virtual(simulate())


def pack_like_peer(data: Path, state: Path, encoding: Encoding | None = None) -> Path:
    """Make the packed copy that a peer trains on, by default in bytes, and return its folder."""
    location = create_copy_folder(state, data)
    trainer_data = make_trainer_data(data, state)
    return packed_text(trainer_data, location, encoding or ByteEncoding(), "", lambda _: None, lambda _: None)


def make_text(language: str, seed: int, words: int = 2000) -> str:
    """Return random words of German ("de") or French ("fr")."""
    return " ".join(random.Random(seed).choices(_VOCABULARY[language], k=words)) + "\n"


class MemberData:
    """A member's data folder with its policy file. Every data set in it is one file."""

    def __init__(self, folder: Path) -> None:
        """Create the folder with private German text to train on, and held-out text in German and French."""
        self.folder = folder
        self.policy: dict[str, dict[str, Any]] = {}
        """The policy's table for each data set, by its name."""
        self.isolation = "none"
        folder.mkdir()
        self.add(PRIVATE_NOTES, "notes.txt", make_text("de", seed=1), label="private")
        self.add(HELD_OUT_GERMAN, "held/de.txt", make_text("de", seed=2), uses=["evaluation"])
        self.add(HELD_OUT_FRENCH, "held/fr.txt", make_text("fr", seed=3), uses=["evaluation"], language="fr")

    def add(self, name: str, file: str, content: str, **policy_fields: object) -> Path:
        """Add a data set and return its file. It is open German text for builds, unless `policy_fields` differ."""
        path = self.folder / file
        path.parent.mkdir(exist_ok=True)
        path.write_text(content, encoding="utf-8")
        self.policy[name] = {
            "files": [file],
            "label": "open",
            "residency": "DE",
            "licence": "CC0-1.0",
            "language": "de",
            "uses": ["sovereign-build"],
            **policy_fields,
        }
        self.write_policy()
        return path

    def add_rows(self, name: str, file: str, rows: Sequence[Mapping[str, object]], **policy_fields: object) -> Path:
        """Add a data set of JSON lines, and return its file."""
        content = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
        return self.add(name, file, content, **policy_fields)

    def change(self, name: str, **policy_fields: object) -> None:
        """Change what the policy says about a data set. None removes a key."""
        table = {**self.policy[name], **policy_fields}
        self.policy[name] = {key: value for key, value in table.items() if value is not None}
        self.write_policy()

    def write_policy(self) -> None:
        import tomli_w

        datasets = [{"name": name, **table} for name, table in self.policy.items()]
        document = {"version": 2, "isolation": self.isolation, "dataset": datasets}
        (self.folder / "policy.toml").write_text(tomli_w.dumps(document))
