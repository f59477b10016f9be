"""Builds what a small run needs: keys, a signed charter, initial weights, passports and labelled folders of text."""

import json
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import msgspec

from swarm.charter import files, manifest
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.charter.needs import with_needs
from swarm.charter.signing import SignedCharter, run_id, sign_charter
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity

DAY_S = 86_400
TINY_MODEL = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "tie_word_embeddings": True,
    "bos_token_id": None,
    "eos_token_id": None,
    "pad_token_id": None,
}
TRAINING = manifest.Training(inner_steps=2, batch_size=1, sequence_length=32)
_POLICY = """version = 2

[[dataset]]
name = "made-up"
files = ["*.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""
DATASET_TABLE = """
[[dataset]]
name = "{name}"
files = ["{name}.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""
"""A policy's entry for the open text in the file `{name}.txt`."""
EVALUATION_TABLE = """
[[dataset]]
name = "law"
files = ["held/*.jsonl"]
label = "private"
residency = "DE"
licence = "none"
language = "de"
uses = ["evaluation"]
"""
"""A policy's entry for private rows that are only scored."""


@dataclass(frozen=True)
class PeerCredentials:
    """The files that one peer is started with."""

    id: str
    identity: Path
    passport: Path | None
    """None for a volunteer."""
    data: Path

    def options(self) -> list[object]:
        """Return the options of `tapestry peer` that name these files."""
        admission = ["--jurisdiction", "DE"] if self.passport is None else ["--passport", self.passport]
        return ["--identity", self.identity, *admission, "--data", self.data]


class Credentials:
    """The charter and all keys of a small run, with their files in `folder`.

    The members ada, bo and cy have one genesis peer each, which has the member's name. The peers of ada and bo are in
    Germany (region "eu"), and that of cy is in Japan (region "asia"). The bootstrap node is a witness, which votes but
    holds no model. A fourth peer, dee, belongs to the member ada and can join later. A test that needs fewer
    peers names them in `genesis`.
    """

    def __init__(
        self,
        folder: Path,
        mode: Literal["diloco", "gradient"] = "diloco",
        *,
        model: Mapping[str, object] = TINY_MODEL,
        training: manifest.Training = TRAINING,
        chunk_elements: int = 4096,
        admission: Literal["member", "mixed"] = "member",
        genesis: Sequence[str] = ("ada", "bo", "cy"),
    ) -> None:
        from peers.models.initial_state import initial_state
        from tests.initial_weights import write_initial_weights

        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.members = {name: Identity.generate() for name in ("ada", "bo", "cy")}
        self.founder = Identity.generate()
        self.peers = {name: Identity.generate() for name in (*self.members, "dee")}
        self.bootstrap_key = folder / "bootstrap.key"
        bootstrap = Identity.generate()
        bootstrap.save(self.bootstrap_key)
        outer = manifest.Nesterov(lr=0.7, momentum=0.9) if mode == "diloco" else manifest.AdamW()
        reduce = manifest.Reduce(chunk_elements=chunk_elements, min_contributors=1, single_update_may_cross=True)
        state0 = initial_state(json.dumps(model), 0, outer, reduce)
        created = int(unix_s()) - 10
        self.charter = manifest.Charter(
            run=manifest.RunTable(name="small example", created=created, expires=created + DAY_S),
            model=manifest.Model(
                config_json=json.dumps(model),
                parameters=state0.parameters,
                schema_digest=state0.schema_digest,
                state_digest=state0.state_digest,
            ),
            training=msgspec.structs.replace(training, mode=mode),
            outer=outer,
            reduce=reduce,
            deadlines=manifest.Deadlines(floor_s=1.0, ceiling_s=10.0),
            regions=(
                manifest.Region(name="eu", jurisdictions=("DE",)),
                manifest.Region(name="asia", jurisdictions=("JP",)),
            ),
            admission=manifest.Admission(kind=admission),
            members=tuple(manifest.Member(name=name, key=key.peer_id) for name, key in self.members.items()),
            founders=manifest.Founders(keys=(self.founder.peer_id,), threshold=1),
            genesis=manifest.Genesis(
                peers=tuple(self.peers[name].peer_id for name in genesis), witnesses=(bootstrap.peer_id,)
            ),
        )
        self.charter = with_needs(self.charter)
        self.run_id = run_id(self.charter)
        self.charter_path = folder / "charter.toml"
        self.sign(self.charter, self.charter_path)
        write_initial_weights(folder / "charter.state0.safetensors", state0.base)

    def sign(self, charter: manifest.Charter, path: Path) -> Path:
        """Write a charter with the founder's signature to `path`, and return that path."""
        files.write(path, sign_charter(SignedCharter(charter=charter), self.founder))
        return path

    def of(self, name: str) -> PeerCredentials:
        """Return the files of a peer, including a passport from its member."""
        without_passport = self.volunteer(name)
        return replace(without_passport, passport=self.passport(name, self.folder / f"{name}.passport"))

    def volunteer(self, name: str) -> PeerCredentials:
        """Return the files of a peer that has no passport."""
        identity = self.peers[name]
        key = self.folder / f"{name}.key"
        data = self.folder / f"{name}-data"
        if not key.exists():
            identity.save(key)
            write_labelled_text(data, name)
        return PeerCredentials(identity.peer_id, key, None, data)

    def passport(self, name: str, path: Path, *, expires_s: float | None = None, now_s: float | None = None) -> Path:
        """Write a peer's passport to `path`. It has expired if `now_s` and `expires_s` are in the past."""
        now_s = unix_s() if now_s is None else now_s
        signed = passports.issue(
            self.members.get(name, self.members["ada"]),
            self.charter,
            self.peers[name].peer_id,
            "JP" if name == "cy" else "DE",
            self.charter.run.expires if expires_s is None else expires_s,
            now_s,
        )
        write_document(path, passports.encode(signed), PassportError)
        return path


def write_labelled_text(folder: Path, seed: str) -> Path:
    """Create a data folder with some kilobytes of made-up words in text.txt, and a policy that labels them as open."""
    rng = random.Random(seed)
    folder.mkdir()
    words = ["".join(rng.choices("abcdefgh", k=rng.randint(2, 8))) for _ in range(200)]
    (folder / "text.txt").write_text(" ".join(rng.choices(words, k=2000)))
    (folder / "policy.toml").write_text(_POLICY)
    return folder
