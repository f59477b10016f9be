"""Exports a ledger for other readers, one visibility tier at a time, without changing history.

An export is a file of JSON lines: the signed head, then entries up to it. Each entry has its event, to which the Merkle
leaf commits, and the salts and fields of the revealed tiers. All entries together give the head's root. If only some
are exported, each brings an inclusion proof. Other fields stay behind their commitment.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm.errors import ProtocolError, StateError, disk_errors
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.auditing.audit import format_counts, newest_head
from swarm.sovereignty.auditing.disclosure import REFUTED, Disclosure
from swarm.sovereignty.entry import SALT_BYTES, Entry, Event, ForConsortium, ForOwner, Tier, commitment, event_of
from swarm.sovereignty.ledger import read_entries
from swarm.sovereignty.merkle import InMemoryTree, includes, inclusion_proof, roots_at
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.signed import Signed, TreeHead

_MAGIC = b'{"export":'


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """First line of an export."""

    export: int
    """Version of this format, 1."""
    tier: Tier
    head: Signed


class Revealed(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One entry of an export."""

    n: int
    event: Event
    proof: tuple[bytes, ...] | None = None
    """Inclusion proof, where not all entries are exported."""
    consortium: ForConsortium | None = None
    consortium_salt: bytes | None = None
    private: ForOwner | None = None
    private_salt: bytes | None = None


@dataclass(frozen=True)
class ExportedHead:
    """The head an export speaks of."""

    peer: PeerId
    size: int
    root: str


@dataclass(frozen=True)
class ExportCheck:
    """The result of checking an export."""

    export: str
    peer: PeerId
    tier: str
    verdict: str
    """"verified against the signed head" or "refuted"."""
    entries: int
    size: int
    root: str
    bytes: dict[str, int]
    """By kind, of the entries in it."""
    faults: tuple[str, ...]
    summary: str
    """Whether text has left, and what the export proves, for people."""

    @property
    def text(self) -> str:
        found = (
            f"{self.verdict}: {self.entries} of {self.size} entries of {self.peer}, {self.tier} tier, "
            f"{sum(self.bytes.values())} bytes sent, root {self.root}"
        )
        return "\n".join([self.summary, "", found, "bytes by kind:", *format_counts(self.bytes)])


def write_export(ledger: Path, out: Path, tier: Tier, kinds: frozenset[Kind]) -> tuple[ExportedHead, int]:
    """Writes the entries under the newest head, or only those of `kinds`; returns the head and their number.

    Raises:
        StateError: there is no head, or the ledger is not the one it was signed over.
    """
    signed = newest_head(ledger)
    head = TreeHead.read(signed)
    entries = list(islice(read_entries(ledger), head.size))
    leaves = [event_of(entry).leaf() for entry in entries]
    if roots_at(leaves, [head.size]).get(head.size) != head.root:
        raise StateError(f"the ledger {ledger} is not the one its newest head was signed over: see `audit verify`")
    levels = InMemoryTree(leaves)
    chosen = [entry for entry in entries if not kinds or entry.kind in kinds]
    with out.open("xb") as file:
        file.write(msgspec.json.encode(Header(1, tier, signed)) + b"\n")
        for entry in chosen:
            proof = tuple(inclusion_proof(levels.node, entry.n, head.size)) if kinds else None
            file.write(msgspec.json.encode(reveal(entry, tier, proof)) + b"\n")
    return ExportedHead(signed.author, head.size, head.root.hex()), len(chosen)


def reveal(entry: Entry, tier: Tier, proof: tuple[bytes, ...] | None) -> Revealed:
    """An entry with the fields that one tier may see."""
    shown = Revealed(entry.n, event_of(entry), proof)
    if tier is not Tier.PUBLIC:
        for_consortium = ForConsortium(entry.peer, entry.permit)
        shown = replace(shown, consortium=for_consortium, consortium_salt=entry.salts[:SALT_BYTES])
    if tier is Tier.PRIVATE:
        shown = replace(shown, private=ForOwner(entry.digest), private_salt=entry.salts[SALT_BYTES:])
    return shown


def is_export(path: Path) -> bool:
    """Whether a file begins as an export does. Raises StateError when it cannot be read."""
    with disk_errors(path, "read"), path.open("rb") as file:
        return file.read(len(_MAGIC)) == _MAGIC


def check_export(path: Path, owner: PeerId | None) -> ExportCheck:
    """Checks an export against the signed head in it, with nothing else at hand.

    Raises:
        StateError: it cannot be read, or is not an export.
    """
    try:
        with disk_errors(path, "read"), path.open("rb") as lines:
            header = msgspec.json.decode(next(lines), type=Header)
            revealed = [msgspec.json.decode(line, type=Revealed) for line in lines]
        head = TreeHead.read(header.head)
    except (StopIteration, msgspec.DecodeError, UnicodeDecodeError, RecursionError, ProtocolError) as error:
        raise StateError(f"{path} is not an export: {error}") from None
    faults: list[str] = []
    if owner is not None and header.head.author != owner:
        faults.append(f"wrong signer: the head is by {header.head.author}")
    faults += _against_head(revealed, head)
    totals: Counter[str] = Counter()
    disclosure = Disclosure()
    for each in revealed:
        for committed, salt, fields in (
            (each.event.consortium, each.consortium_salt, each.consortium),
            (each.event.private, each.private_salt, each.private),
        ):
            is_hidden = salt is None and fields is None
            if not is_hidden and (salt is None or fields is None or commitment(salt, fields) != committed):
                faults.append(f"entry {each.n} reveals what it was not committed to")
        totals[each.event.kind] += each.event.bytes
        disclosure.add(each.event.kind, each.event.bytes, each.consortium.permit if each.consortium else "")
    return ExportCheck(
        export=str(path),
        peer=header.head.author,
        tier=header.tier.value,
        verdict="refuted" if faults else "verified against the signed head",
        entries=len(revealed),
        size=head.size,
        root=head.root.hex(),
        bytes=dict(totals),
        faults=tuple(faults[:5]),
        summary=REFUTED if faults else disclosure.summarise_export(len({each.n for each in revealed}), head.size),
    )


def _against_head(revealed: Sequence[Revealed], head: TreeHead) -> list[str]:
    """Faults of entries that are not under the head. Entries without inclusion proofs must be complete."""
    leaves = [each.event.leaf() for each in revealed]
    if any(each.proof is None for each in revealed) or not revealed:
        is_whole = [each.n for each in revealed] == list(range(head.size))
        if is_whole and roots_at(leaves, [head.size]).get(head.size) == head.root:
            return []
        return ["its entries are not the ones the head was signed over"]
    return [
        f"entry {each.n} is not under the head"
        for each, leaf in zip(revealed, leaves, strict=True)
        if not includes(leaf, each.n, head.size, head.root, each.proof or ())
    ]
