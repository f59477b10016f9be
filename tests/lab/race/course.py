"""The course that both contestants run: a scale model of the public run, with four peers.

A step of the public run is shrunk to `STEP_S`, and its billion parameters to a small llama. Rates shrink with both, so
a link carries as many bytes for each parameter and step as at home. A sleep stands in for the GPU.
"""

import json
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from benchmarks.home.charters import founded_charter
from benchmarks.wan.topology import Host, Topology
from peers.founding.throughput import step_seconds
from peers.models.initial_state import initial_state
from swarm.charter import files, passport, signing
from swarm.charter.manifest import Charter
from swarm.charter.rules import MIN_CHUNKS_PER_FRAGMENT
from swarm.identity.key import Identity
from tests.initial_weights import write_initial_weights
from tests.lab.continued.peers import run_tapestry
from tests.lab.continued.texts import write_texts

PEERS = 4
LINKS_MBIT = (20, 100)
"""Uplinks at full scale. Downlinks are five times as fast."""
STEP_S = 0.5
STEPS = 600
DURATION_S = STEP_S * STEPS
BATCH = 4
LENGTH = 32
_FULL_PARAMETERS = 10**9
_ROUND_TRIP_S = 0.04
_BURST_BYTES = 3_100
"""Two packets. The lab's usual bucket would pass a whole round's update at once."""
_CHUNK_MULTIPLE = 256
_CONFIG = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 96,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 3,
    "num_key_value_heads": 3,
    "max_position_embeddings": LENGTH,
    "tie_word_embeddings": True,
    "initializer_range": 0.1,  # 1 / sqrt(hidden_size): with 0.02, chance decides how long training stays on a plateau
}


@dataclass(frozen=True, kw_only=True)
class Course:
    """All that the contestants on one link speed share: charter, network and text."""

    link_mbit: int
    charter: Charter
    folder: Path
    """As `tapestry found` leaves it."""
    topology: Topology
    train: tuple[bytes, ...]
    """One text for each peer."""
    held_out: bytes


def lay_out(folder: Path) -> dict[int, Course]:
    """A course for each link, in an empty folder."""
    held_out = "\n".join(write_texts(folder)["german"]).encode()
    documents = [json.loads(line)["text"] for line in (folder / "german/text.jsonl").read_text().splitlines()]
    train = tuple("\n".join(documents[peer::PEERS]).encode() for peer in range(PEERS))
    courses: dict[int, Course] = {}
    for link_mbit in LINKS_MBIT:
        run = folder / f"run-{link_mbit}"
        charter = _found(run, link_mbit)
        topology = scaled_links(link_mbit, charter.model.parameters)
        courses[link_mbit] = Course(
            link_mbit=link_mbit, charter=charter, folder=run, topology=topology, train=train, held_out=held_out
        )
    return courses


def scaled_links(link_mbit: int, parameters: int) -> Topology:
    """Return the network of a home link, with its rates and delay scaled to the small model and its short steps."""
    faster = step_seconds(founded_charter(_FULL_PARAMETERS, link_mbit)) / STEP_S
    up_bps = round(link_mbit * 1e6 * faster * parameters / _FULL_PARAMETERS)
    hosts = (Host(rate_bps=up_bps, down_bps=5 * up_bps),) * PEERS
    return Topology(hosts=hosts, round_trip_s=_ROUND_TRIP_S / faster, burst_bytes=_BURST_BYTES)


def with_scaled_rounds(small: Charter, link_mbit: int) -> Charter:
    """A small model's charter with the rounds of the public run. Its inner optimizer, rate and schedule stay.

    For the small model itself, `found` writes rounds for loopback, with fewer chunks than there are peers.
    """
    full = founded_charter(_FULL_PARAMETERS, link_mbit)
    own = small.training
    training = replace(
        full.training,
        batch_size=own.batch_size,
        sequence_length=own.sequence_length,
        inner_lr=own.inner_lr,
        recipe=own.recipe,
        round_seconds=round(full.training.round_seconds * STEP_S / step_seconds(full), 2),
    )
    max_chunk_elements = small.model.parameters // (MIN_CHUNKS_PER_FRAGMENT * training.fragments)
    reduce = replace(full.reduce, chunk_elements=max_chunk_elements - max_chunk_elements % _CHUNK_MULTIPLE)
    return replace(small, training=training, reduce=reduce, outer=full.outer)


def _found(run: Path, link_mbit: int) -> Charter:
    """Found the small run in the folder `run`, and sign its charter again with the scaled rounds."""
    config = run.with_suffix(".json")
    path = run / "charter.toml"
    config.write_text(json.dumps(_CONFIG))
    sizes = "--batch-size", BATCH, "--sequence-length", LENGTH, "--tokens", PEERS * STEPS * BATCH * LENGTH
    founded = run_tapestry("found", run, "--name", "race", "--open", "--keep-training", "--config", config, *sizes)
    charter = with_scaled_rounds(files.read(path).charter, link_mbit)
    state = initial_state(charter.model.config_json, 0, charter.outer, charter.reduce)
    charter = replace(charter, model=replace(charter.model, state_digest=state.state_digest))
    write_initial_weights(path.with_suffix(".state0.safetensors"), state.base)
    founder = Identity.load(Path(founded["identity"]))
    (node,) = charter.genesis.peers
    path.write_text(files.encode_toml(signing.sign_charter(signing.SignedCharter(charter=charter), founder)))
    admitted = passport.issue(founder, charter, node, "DE", passport.RUN_END, charter.run.created)
    (run / "bootstrap.passport").write_bytes(passport.encode(admitted))
    return charter
