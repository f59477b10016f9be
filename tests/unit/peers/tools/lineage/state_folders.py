"""Writes a peer's state folder as a real peer leaves it, from a simulated swarm of three.

The folder is that of peer 0, which trains on two data sets. It has each round's signed record (`records`) and averaged
updates (`results`, the *means*), the initial weights (`snapshots`), and the ledger with another peer's receipt for it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import numpy as np

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter, run_id, sign_charter
from swarm.identity.key import Identity
from swarm.sovereignty import sessions, statements
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.entry import decode_line
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.heads import OwnHeads
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.signed import FrameReceipt
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.disk import replace_file
from swarm.storage.policies import keep_policy
from swarm.storage.stored_chain import Archive
from swarm.storage.tensors import safetensors_parts
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulation import MEMBER_KEYS, Simulation, peer_identity

SECRET_NAME = "letters of the cabinet"
"""The name of a data set that must not appear in anything which leaves the member."""
POLICY = f"""version = 2

[[dataset]]
name = "manuals"
files = ["manuals.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]

[[dataset]]
name = "{SECRET_NAME}"
files = ["letters.txt"]
label = "controlled"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""
OWN_IDENTITY: Identity = peer_identity(0)
"""The key of the peer whose folder is written."""
ROUNDS = 5
COUNTERSIGNED_FRAMES = 5
"""The number of sent messages that another peer has signed a receipt for."""

Scenario = Callable[[Simulation], Awaitable[None]]
"""Drives a simulation whose three peers have started."""
Loss = Callable[[np.ndarray], float | None]
"""Returns a peer's held-out loss for these weights."""


def make_data_used(name: str, label: Label) -> DataUsed:
    """Return a training session's entry for a German data set."""
    return DataUsed(
        name=name,
        label=label,
        residency="DE",
        licence="CC0-1.0",
        uses=(Use.SHARED_BASE,),
        privacy=Privacy.LICENCE,
        language="de",
        digest=f"digest of {name}",
        files=1,
        bytes=7,
    )


def write_state_folder(
    state: Path,
    *,
    label: Label = Label.CONTROLLED,
    rounds: int = ROUNDS,
    elements: int = 3000,
    charter: Charter | None = None,
    scores: Mapping[int, Loss] | None = None,
    scenario: Scenario | None = None,
) -> Charter:
    """Simulate a run, write peer 0's state folder and its `policy.toml` beside that, and return the run's charter.

    Args:
        label: The label of the data set `SECRET_NAME`.
        elements: The number of weights, unless a `charter` is given.
        scores: How each peer, by its number, scores the Shared Base for its quality votes.
        scenario: What happens in the run, in place of `rounds` undisturbed rounds.
    """
    charter = charter or consortium_charter(3, elements=elements)
    # The weights are made up, so tools must not look for an architecture or a tokenizer.
    charter = change_charter(charter, model={"config_json": "", "tokenizer_digest": ""})
    state.mkdir(parents=True)
    files.write(state / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    policy = read_policy(write_policy(state.parent / "policy.toml"))
    keep_policy(state, policy)

    async def simulate() -> int:
        sim = Simulation(charter)
        sim.scores.update(scores or {})
        with Ledger(state / LEDGER_NAME, lambda: 0.0) as ledger:
            data = [make_data_used("manuals", Label.OPEN), make_data_used(SECRET_NAME, label)]
            sessions.begin_session(state, ledger, policy=policy.digest, data=data, isolation="none", owner="m0", at=0.0)
            await sim.start(0, policy=ActivePolicy(policy.digest, Restrictions()), ledger=ledger)
            await asyncio.gather(sim.start(1), sim.start(2))

            if scenario is None:
                await sim.until_round(rounds, 0)
                last_round = rounds
            else:
                await scenario(sim)
                last_round = sim.committed(0)

            save_first_peers_store(sim, state, last_round)
            await sim.finish()
        return last_round

    last_round = run_virtual(simulate())

    with Ledger(state / LEDGER_NAME, lambda: 0.0) as ledger:
        asyncio.run(OwnHeads(state, OWN_IDENTITY, run_id(charter), ledger).sign(last_round, at=0.0))
    _write_receipt(state, run_id(charter))
    # A real folder also has private files, which no export may include.
    (state / "residual").write_bytes(b"what is left over of private data")
    (state / "events.jsonl").write_text("{}\n")
    return charter


def write_policy(path: Path, text: str = POLICY) -> Path:
    path.write_text(text)
    return path


def save_first_peers_store(sim: Simulation, state: Path, rounds: int) -> None:
    """Write what simulated peer 0 has stored in memory, up to this round, as the files of a state folder.

    The files are written directly, because the real store uses threads, which do not run in virtual time.
    """
    store = sim.peers[0].store
    run = Run(sim.charter)
    archive = Archive(run, store)
    for name in ("records", "results", "snapshots", "governance"):
        (state / name).mkdir()

    for number in range(1, rounds + 1):
        record = store.load_record(number)
        decided = archive.committed(number)
        assert record is not None
        assert decided is not None
        replace_file(state / "records" / f"{number:09d}", [record])
        if decided.value.keeps_base:  # Such a round has no means.
            continue
        means = [archive.result(decided.value, decided.digest, chunk) for chunk in range(run.grid.chunks)]
        assert all(means)
        replace_file(state / "results" / f"{number:09d}-{decided.digest.hex()[:32]}", [mean or b"" for mean in means])

    replace_file(state / "acceptor", [store.load_acceptor() or b""])
    restarts = store.load_restarts()
    if restarts is not None:
        replace_file(state / "restarts", [restarts])

    weights_N = sim.initial_weights()
    save_checkpoint(state, 0, (weights_N, *run.outer_optimizer.zero_state(weights_N.size)))


def save_checkpoint(state: Path, number: int, vectors: tuple[np.ndarray, ...]) -> None:
    """Write the checkpoint of a round. `vectors` holds the weights, and then the outer optimizer's state."""
    tensors = {"base": vectors[0]}
    for index, vector in enumerate(vectors[1:]):
        tensors[f"outer.{index}"] = vector
    replace_file(state / "snapshots" / f"{number:09d}", safetensors_parts(tensors))


def _write_receipt(state: Path, run: str) -> None:
    """Write peer 1's signed receipt for the first messages that the ledger lists as sent to it."""
    recipient = peer_identity(1)
    entries = [decode_line(line) for line in (state / LEDGER_NAME).read_bytes().splitlines(keepends=True)]
    sent = [entry for entry in entries if entry.peer == recipient.peer_id][:COUNTERSIGNED_FRAMES]
    digests = b"".join(bytes.fromhex(entry.digest) for entry in sent)
    receipt = FrameReceipt(run, OWN_IDENTITY.peer_id, 1, sum(entry.bytes for entry in sent), digests, 0.0)

    folder = state / "receipts" / "got"
    folder.mkdir(parents=True)
    statements.append(folder / f"{recipient.peer_id}.jsonl", [receipt.sign(recipient)])
