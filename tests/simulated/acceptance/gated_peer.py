"""Helpers that write a member's data folder, and build a gate and a ledger from its policy as a node does."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from peers.data.fingerprint import data_used
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sovereignty import sessions
from swarm.sovereignty.files.labelling import label_folder
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger, try_decode_line
from swarm.sovereignty.permit import Decision, Denied, Permit, basis_of, read_decision
from swarm.sovereignty.policy import find_policy, read_policy
from swarm.vector.grid import Grid
from tests.simulation import peer_identity

AT_S = 1_750_000_000.0
HERE, NEAR, FAR = (peer_identity(number).peer_id for number in range(3))
"""The ids of this peer, of a peer in the same region, and of a peer in another region."""
LETTERS = {
    "name": "letters",
    "files": '["letters/*.txt"]',
    "label": "open",
    "residency": "DE",
    "licence": "CC0-1.0",
    "language": "de",
    "uses": '["shared-base", "evaluation"]',
}


def dataset_table(**changed: str) -> str:
    """Return one `[[dataset]]` table, by default for open letters that may be used for the Shared Base."""
    fields = {**LETTERS, **changed}
    lines = [f"{key} = {value if value.startswith('[') else repr(value)}" for key, value in fields.items()]
    return "\n".join(("[[dataset]]", *lines, ""))


def write_data_folder(folder: Path, *tables: str, texts: Mapping[str, str] | None = None) -> Path:
    """A data folder with a policy of version 2 over these tables."""
    for name, text in (texts or {"letters/one.txt": "Sehr geehrte Damen und Herren"}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / "policy.toml").write_text("version = 2\n" + "\n".join(tables))
    return folder


@dataclass
class GatedPeer:
    """One peer with its gate, its ledger and its state folder."""

    state: Path
    policy: ActivePolicy
    gate: Gate
    ledger: Ledger

    def ask(
        self, recipients: Mapping[PeerId, str], regions: Collection[str] = ("eu",), round_number: int = 1
    ) -> Permit | Denied:
        """Asks the gate to let a small update out."""
        return self.gate.check_update(
            round_number=round_number,
            update_N=np.full(4, 0.1, np.float32),
            grid=Grid(4, 4),
            max_rms=1.0,
            recipients=recipients,
            regions=regions,
            basis=basis_of(bytes(32), 0, 1),
        )

    def decisions(self) -> list[Decision]:
        """The decisions in the ledger file, in order."""
        lines = (self.state / LEDGER_NAME).read_bytes().splitlines(keepends=True)
        entries = [entry for entry in map(try_decode_line, lines) if entry is not None]
        return [decision for entry in entries if (decision := read_decision(entry.permit)) is not None]

    @property
    def sent_bytes(self) -> int:
        return sum(self.ledger.totals.values())


def open_gated_peer(data: Path, state: Path, *, min_contributors: int) -> GatedPeer:
    """Puts together what `tapestry peer` and its node make of a data folder, without processes."""
    rules = read_policy(find_policy(data, None))
    labelled = label_folder(data, rules)
    state.mkdir(parents=True, exist_ok=True)
    ledger = Ledger(state / LEDGER_NAME, lambda: AT_S)
    bound = join_all(restrictions_of(file.dataset, rules.isolation) for file in labelled)
    sessions.begin_session(
        state,
        ledger,
        policy=rules.digest,
        data=data_used(data, labelled, state),
        isolation=rules.isolation,
        owner="ada",
        at=AT_S,
    )
    policy = ActivePolicy(rules.digest, bound)
    gate = Gate(
        region="eu",
        label=bound.label,
        min_contributors=min_contributors,
        policy=policy,
        on_decision=lambda decision: ledger.note(decision.reason.encode(), decision.line),
    )
    return GatedPeer(state, policy, gate, ledger)


class RecordingStream:
    """A stream to a peer that keeps the frames sent on it."""

    def __init__(self, remote: PeerId) -> None:
        self.remote = remote
        self.sent: list[bytes] = []

    async def send(self, data: bytes) -> None:
        self.sent.append(bytes(data))

    def close(self) -> None:
        """Nothing to close."""


async def send_part(office: GatedPeer, stream: RecordingStream, permit: Permit) -> None:
    """One chunk of an update through the audited transport."""
    audited = AuditedStream(stream, office.ledger, office.gate.protocol_permit)  # pyright: ignore[reportArgumentType]
    await audited.send(wire.Part(0, b"codes"), permit)
