"""Writes a member's data folder, and builds the gate and the ledger for its policy as a node does."""

from collections.abc import Collection, Generator, Mapping
from contextlib import contextmanager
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

NOW_S = 1_750_000_000.0
OWN_KEY = peer_identity(0)
SAME_REGION_PEER = peer_identity(1).peer_id
FOREIGN_PEER = peer_identity(2).peer_id
_LETTERS = {
    "name": "letters",
    "files": '["letters/*.txt"]',
    "label": "open",
    "residency": "DE",
    "licence": "CC0-1.0",
    "language": "de",
    "uses": '["shared-base", "evaluation"]',
}


def dataset_table(**changed: str) -> str:
    """Return one `[[dataset]]` table of a policy, by default for open letters that may be used for the Shared Base."""
    lines = ["[[dataset]]"]
    for key, value in (_LETTERS | changed).items():
        is_toml_array = value.startswith("[")
        lines.append(f"{key} = {value}" if is_toml_array else f"{key} = {value!r}")
    return "\n".join(lines) + "\n"


def write_data_folder(folder: Path, *tables: str, texts: Mapping[str, str] | None = None) -> Path:
    """Write text files (by default one letter) and a `policy.toml` with these tables, and return the folder."""
    texts = texts or {"letters/one.txt": "Sehr geehrte Damen und Herren"}
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / "policy.toml").write_text("version = 2\n" + "\n".join(tables))
    return folder


class RecordingStream:
    """A stream to a peer that keeps the frames sent on it."""

    def __init__(self, remote: PeerId) -> None:
        self.remote = remote
        self.sent: list[bytes] = []

    async def send(self, data: bytes) -> None:
        self.sent.append(bytes(data))

    def close(self) -> None:
        """Do nothing."""


@dataclass
class GatedPeer:
    """A peer in the region "eu", with its gate, its ledger and its state folder."""

    state: Path
    policy: ActivePolicy
    gate: Gate
    ledger: Ledger

    def ask_to_send_at_home(self) -> Permit | Denied:
        """Ask the gate to let an update of round 1 go to `SAME_REGION_PEER`, in a run with one region."""
        return self._ask({SAME_REGION_PEER: "eu"}, regions=("eu",), round_number=1)

    def ask_to_send_abroad(self, round_number: int = 1) -> Permit | Denied:
        """Ask the gate to let an update go to `FOREIGN_PEER`, which is in another region."""
        return self._ask({FOREIGN_PEER: "asia"}, regions=("eu", "asia"), round_number=round_number)

    def _ask(self, recipients: Mapping[PeerId, str], regions: Collection[str], round_number: int) -> Permit | Denied:
        return self.gate.check_update(
            round_number=round_number,
            update_N=np.full(4, 0.1, np.float32),
            grid=Grid(4, 4),
            max_rms=1.0,
            recipients=recipients,
            regions=regions,
            basis=basis_of(bytes(32), 0, 1),
        )

    async def send_part(self, stream: RecordingStream, permit: Permit) -> None:
        """Send one chunk of an update through the layer that checks the permit and writes the ledger."""
        audited = AuditedStream(stream, self.ledger, self.gate.protocol_permit)  # pyright: ignore[reportArgumentType]
        await audited.send(wire.Part(0, b"codes"), permit)

    def decisions(self) -> list[Decision]:
        """Return the gate's decisions from the ledger file, in order."""
        decisions = []
        for line in (self.state / LEDGER_NAME).read_bytes().splitlines(keepends=True):
            entry = try_decode_line(line)
            decision = None if entry is None else read_decision(entry.permit)
            if decision is not None:
                decisions.append(decision)
        return decisions

    @property
    def sent_bytes(self) -> int:
        return sum(self.ledger.totals.values())


@contextmanager
def open_gated_peer(data: Path, state: Path, *, min_contributors: int = 3) -> Generator[GatedPeer]:
    """Begin a training session on a data folder as `tapestry peer` does, and close its ledger at the end."""
    rules = read_policy(find_policy(data, None))
    files = label_folder(data, rules)
    restrictions = join_all(restrictions_of(file.dataset, rules.isolation) for file in files)
    policy = ActivePolicy(rules.digest, restrictions)

    state.mkdir(parents=True, exist_ok=True)
    ledger = Ledger(state / LEDGER_NAME, lambda: NOW_S)
    try:
        sessions.begin_session(
            state,
            ledger,
            policy=rules.digest,
            data=data_used(data, files, state),
            isolation=rules.isolation,
            owner="ada",
            at=NOW_S,
        )
        gate = Gate(
            region="eu",
            label=restrictions.label,
            min_contributors=min_contributors,
            policy=policy,
            on_decision=lambda decision: ledger.note(decision.reason.encode(), decision.line),
        )
        yield GatedPeer(state, policy, gate, ledger)
    finally:
        ledger.close()
