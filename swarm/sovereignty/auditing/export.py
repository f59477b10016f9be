"""Exports a ledger for outside readers at one visibility tier, and verifies such exports.

The tiers are `public` (time, kind and size of each message), `consortium` (also its recipient and permit) and `private`
(also its digest). An entry that declares a gap is in every export, with its numbers, because it admits that others are
missing.

An export is a file of JSON lines: a *tree head*, which is the ledger's signed size and Merkle root, followed by entries
under that head. Each entry has the content of its Merkle leaf, and the salts and fields of the revealed tiers. The
other fields stay hidden behind their commitments, which are salted hashes. If the export contains all entries, they
reproduce the head's root. Otherwise, each entry comes with an inclusion proof.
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
from swarm.sovereignty.auditing.audit import OnEntry
from swarm.sovereignty.auditing.disclosure import REFUTED, Disclosure
from swarm.sovereignty.auditing.stored_heads import newest_head
from swarm.sovereignty.entry import SALT_BYTES, Entry, Event, ForConsortium, ForOwner, Tier, commitment, event_of
from swarm.sovereignty.gaps import read_gap
from swarm.sovereignty.ledger import read_entries
from swarm.sovereignty.merkle import InMemoryTree, includes, inclusion_proof, roots_at
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.signed import Signed, TreeHead

_MAGIC = b'{"export":'
_MAX_NAMED_FAULTS = 5


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line of an export."""

    export: int
    """The version of the format, which is 1."""
    tier: Tier
    head: Signed


class Revealed(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One entry of an export."""

    n: int
    event: Event
    proof: tuple[bytes, ...] | None = None
    """The inclusion proof, if not all entries are exported."""
    consortium: ForConsortium | None = None
    consortium_salt: bytes | None = None
    private: ForOwner | None = None
    private_salt: bytes | None = None


@dataclass(frozen=True)
class ExportedHead:
    """The tree head under which an export was made."""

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
    """Either "verified against the signed head" or "refuted"."""
    entries: int
    size: int
    """The number of entries under the signed head."""
    root: str
    bytes: dict[str, int]
    """The bytes of the exported entries, by kind."""
    faults: tuple[str, ...]
    summary: str
    """A paragraph for people on whether text has left, and on what the export proves."""

    @property
    def text(self) -> str:
        """The summary and the verdict, for a terminal."""
        headline = (
            f"{self.verdict}: {self.entries} of {self.size} entries of {self.peer}, {self.tier} tier, "
            f"{sum(self.bytes.values())} bytes sent, root {self.root}"
        )
        return "\n".join([self.summary, "", headline])


def write_export(ledger: Path, out: Path, tier: Tier, kinds: frozenset[Kind]) -> tuple[ExportedHead, int]:
    """Export the entries under a ledger's newest head, and return that head and the number of exported entries.

    Args:
        kinds: The kinds of entries to export. If this is empty, all entries are exported.

    Raises:
        StateError: There is no signed head, or the ledger does not match it.
    """
    signed = newest_head(ledger)
    head = TreeHead.read(signed)
    entries = list(islice(read_entries(ledger), head.size))
    leaves = [event_of(entry).leaf() for entry in entries]
    if not _has_root(leaves, head):
        raise StateError(f"the ledger {ledger} is not the one its newest head was signed over: see `audit verify`")

    tree = InMemoryTree(leaves)
    selected = [entry for entry in entries if not kinds or entry.kind in kinds or _declares_gap(entry)]
    with out.open("xb") as file:
        file.write(msgspec.json.encode(Header(1, tier, signed)) + b"\n")
        for entry in selected:
            proof = tuple(inclusion_proof(tree.node, entry.n, head.size)) if kinds else None
            file.write(msgspec.json.encode(reveal(entry, tier, proof)) + b"\n")
    return ExportedHead(signed.author, head.size, head.root.hex()), len(selected)


def reveal(entry: Entry, tier: Tier, proof: tuple[bytes, ...] | None) -> Revealed:
    """Return an entry with the fields and salts that a tier may see."""
    revealed = Revealed(entry.n, event_of(entry), proof)
    if tier is not Tier.PUBLIC or _declares_gap(entry):
        for_consortium = ForConsortium(entry.peer, entry.permit)
        revealed = replace(revealed, consortium=for_consortium, consortium_salt=entry.salts[:SALT_BYTES])
    if tier is Tier.PRIVATE:
        revealed = replace(revealed, private=ForOwner(entry.digest), private_salt=entry.salts[SALT_BYTES:])
    return revealed


def _declares_gap(entry: Entry) -> bool:
    return entry.kind is Kind.DECISION and read_gap(entry.permit) is not None


def is_export(path: Path) -> bool:
    """Return whether a file starts like an export, or raise `StateError` if it cannot be read."""
    with disk_errors(path, "read"), path.open("rb") as file:
        return file.read(len(_MAGIC)) == _MAGIC


def check_export(path: Path, owner: PeerId | None, on_entry: OnEntry | None = None) -> ExportCheck:
    """Verify an export against the signed head that it contains, which must be signed by `owner` if one is given.

    Raises:
        StateError: The file cannot be read, or is not an export.
    """
    try:
        with disk_errors(path, "read"), path.open("rb") as lines:
            header = msgspec.json.decode(next(lines), type=Header)
            entries = [msgspec.json.decode(line, type=Revealed) for line in lines]
        head = TreeHead.read(header.head)
    except (StopIteration, msgspec.DecodeError, UnicodeDecodeError, RecursionError, ProtocolError) as error:
        raise StateError(f"{path} is not an export: {error}") from None

    faults: list[str] = []
    if owner is not None and header.head.author != owner:
        faults.append(f"wrong signer: the head is by {header.head.author}")
    faults += _check_inclusion(entries, head)

    totals: Counter[str] = Counter()
    disclosure = Disclosure()
    for entry in entries:
        event = entry.event
        tiers = (
            (event.consortium, entry.consortium_salt, entry.consortium),
            (event.private, entry.private_salt, entry.private),
        )
        for committed, salt, fields in tiers:
            if not _matches_commitment(committed, salt, fields):
                faults.append(f"entry {entry.n} reveals what it was not committed to")
        totals[event.kind] += event.bytes
        permit = entry.consortium.permit if entry.consortium else ""
        disclosure.add(event.kind, event.bytes, permit)
        if on_entry is not None:
            on_entry(_as_entry(entry))

    distinct_entries = len({entry.n for entry in entries})
    return ExportCheck(
        export=str(path),
        peer=header.head.author,
        tier=header.tier.value,
        verdict="refuted" if faults else "verified against the signed head",
        entries=len(entries),
        size=head.size,
        root=head.root.hex(),
        bytes=dict(totals),
        faults=tuple(faults[:_MAX_NAMED_FAULTS]),
        summary=REFUTED if faults else disclosure.summarise_export(distinct_entries, head.size),
    )


def _as_entry(revealed: Revealed) -> Entry:
    """Return an exported entry as a ledger's, with empty values in the fields that its tier hides."""
    return Entry(
        n=revealed.n,
        at=revealed.event.at,
        peer=revealed.consortium.peer if revealed.consortium else "",
        kind=revealed.event.kind,
        bytes=revealed.event.bytes,
        digest=revealed.private.digest if revealed.private else "",
        permit=revealed.consortium.permit if revealed.consortium else "",
        salts=b"",
        check=0,
    )


def _matches_commitment(committed: str, salt: bytes | None, fields: ForConsortium | ForOwner | None) -> bool:
    """Return whether one tier of an entry is either hidden entirely, or revealed as it was committed."""
    if salt is None and fields is None:
        return True
    if salt is None or fields is None:
        return False
    return commitment(salt, fields) == committed


def _check_inclusion(entries: Sequence[Revealed], head: TreeHead) -> list[str]:
    """Return the faults of entries that are not under the head. An export without inclusion proofs must be complete."""
    leaves = [entry.event.leaf() for entry in entries]
    if not entries or any(entry.proof is None for entry in entries):
        is_complete = [entry.n for entry in entries] == list(range(head.size))
        if is_complete and _has_root(leaves, head):
            return []
        return ["its entries are not the ones the head was signed over"]

    return [
        f"entry {entry.n} is not under the head"
        for entry, leaf in zip(entries, leaves, strict=True)
        if not includes(leaf, entry.n, head.size, head.root, entry.proof or ())
    ]


def _has_root(leaves: Sequence[bytes], head: TreeHead) -> bool:
    """Return whether the leaves reproduce the head's Merkle root."""
    return roots_at(leaves, [head.size]).get(head.size) == head.root
