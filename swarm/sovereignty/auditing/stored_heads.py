"""Finds and verifies the signed tree heads that an audit compares a ledger with.

A *tree head* is a peer's signed statement of its ledger's size and Merkle root. The peer stores its heads beside the
ledger, and other peers, its *notaries*, keep copies of some of them (`swarm.sovereignty.notary`).
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId, parse_peer_id
from swarm.sovereignty import statements
from swarm.sovereignty.gaps import Gap
from swarm.sovereignty.heads import HEADS_NAME
from swarm.sovereignty.notary import NOTARY_FOLDER
from swarm.sovereignty.signed import Signed, TreeHead


@dataclass(frozen=True)
class StoredHead:
    """A tree head with a valid signature, and the file in which it was found."""

    author: PeerId
    head: TreeHead
    file: Path


@dataclass(frozen=True)
class CollectedHeads:
    """All the tree heads that an audit of one ledger has found."""

    owner: PeerId | None
    """The peer whose ledger it is, or None if nothing tells."""
    own: list[StoredHead]
    """The owner's heads beside the ledger, oldest first."""
    foreign: list[StoredHead]
    """The heads beside the ledger that somebody else has signed."""
    notarised: list[StoredHead]
    """The owner's heads that notaries keep, up to the time at which the audited copy was made."""
    later: list[StoredHead]
    """Those that were signed after that time, and may therefore cover more entries than the copy has."""
    notes: list[str]
    """Remarks for the report, on heads that are missing or invalid."""
    lost: tuple[StoredHead, ...] = ()
    """The notarised heads that belong to a gap which the ledger declares. They are not in `notarised`."""


def collect_heads(ledger: Path, notaries: Sequence[Path], owner: PeerId | None, until_s: float) -> CollectedHeads:
    """Read the heads beside a ledger and in its notaries' files. `audit.audit` describes the arguments.

    Raises:
        StateError: A file cannot be read, or there are notaries but the ledger's owner is unknown.
    """
    local_heads, local_notes = _read_local_heads(ledger)
    if not owner:
        owner = _infer_owner(local_heads, ledger)
    if notaries and owner is None:
        raise StateError(f"nothing says whose ledger {ledger} is: give --peer")

    own_heads = [stored for stored in local_heads if stored.author == owner]
    run_ids = {stored.head.run_id for stored in own_heads}
    all_notarised, notary_notes = _read_notarised_heads(notaries, owner, run_ids)
    return CollectedHeads(
        owner=owner,
        own=own_heads,
        foreign=[stored for stored in local_heads if stored.author != owner],
        notarised=[stored for stored in all_notarised if stored.head.at <= until_s],
        later=[stored for stored in all_notarised if stored.head.at > until_s],
        notes=local_notes + notary_notes,
    )


def without_lost_heads(heads: CollectedHeads, gaps: Sequence[Gap], roots: Mapping[int, bytes]) -> CollectedHeads:
    """Set aside the notarised heads that the ledger's gaps explain, and note what notaries say about each gap.

    Args:
        roots: The ledger's Merkle root at the size of each head, as far as it is that long.
    """
    if not gaps:
        return heads
    matching = [stored for stored in heads.notarised if roots.get(stored.head.size) == stored.head.root]
    differing = [stored for stored in heads.notarised if roots.get(stored.head.size) != stored.head.root]
    lost = tuple(stored for stored in differing if any(gap.covers(stored.head) for gap in gaps))
    unexplained = [stored for stored in differing if stored not in lost]

    notes = list(heads.notes)
    for gap in gaps:
        lost_sizes = [stored.head.size for stored in lost if gap.covers(stored.head)]
        signed_entries = max([gap.signed_entries, *lost_sizes])
        note = f"gap after entry {gap.kept_entries}"
        if signed_entries:
            source = "notaries show" if signed_entries in lost_sizes else "its owner says"
            note += f": {source} that the lost ledger had reached {signed_entries} entries"
        if heads.notarised:
            # A head from after the gap fixes the older entries only as the owner has presented them since.
            earlier_sizes = [stored.head.size for stored in matching if stored.head.size <= gap.kept_entries]
            note += f"; heads from before it confirm the first {max(earlier_sizes, default=0)} entries"
        notes.append(f"{note}. Only its owner's word says that the loss was an accident")
    return replace(heads, notarised=[*matching, *unexplained], lost=lost, notes=notes)


def owner_of(ledger: Path) -> PeerId | None:
    """Return a ledger's owner according to the heads beside it or its folder's name, or None if neither tells.

    Raises:
        StateError: The heads cannot be read.
    """
    heads, _ = _read_local_heads(ledger)
    return _infer_owner(heads, ledger)


def newest_head(ledger: Path) -> Signed:
    """Return the newest signed head beside a ledger, or raise `StateError` if there is none."""
    for signed, _ in statements.newest_first(ledger.with_name(HEADS_NAME), TreeHead.read):
        return signed
    raise StateError(f"no signed head is stored beside {ledger}, so there is nothing to check it against")


def _infer_owner(local_heads: Sequence[StoredHead], ledger: Path) -> PeerId | None:
    if local_heads:
        return local_heads[-1].author
    try:
        return parse_peer_id(ledger.absolute().parent.name)
    except ValueError:
        return None


def _read_local_heads(ledger: Path) -> tuple[list[StoredHead], list[str]]:
    """Return the heads that are stored beside a ledger, and notes for the report."""
    path = ledger.with_name(HEADS_NAME)
    if not path.exists():
        return [], ["no signed heads are stored beside it"]
    return read_heads([path])


def _read_notarised_heads(
    notaries: Sequence[Path], owner: PeerId | None, run_ids: set[str]
) -> tuple[list[StoredHead], list[str]]:
    """Return the owner's heads that the notaries keep, and notes for the report. Empty `run_ids` match any run."""
    notarised: list[StoredHead] = []
    notes: list[str] = []
    for path in notaries:
        if (path / NOTARY_FOLDER).is_dir():
            files = sorted((path / NOTARY_FOLDER).glob("*.jsonl"))
        elif path.is_dir():
            files = sorted(path.glob("*.jsonl"))
        else:
            files = [path]

        heads, file_notes = read_heads(files)
        notes += file_notes
        for stored in heads:
            is_same_run = not run_ids or stored.head.run_id in run_ids
            if stored.author == owner and is_same_run:
                notarised.append(stored)
    return notarised, notes


def read_heads(files: Iterable[Path]) -> tuple[list[StoredHead], list[str]]:
    """Return the validly signed heads in these files, and a note for each file that also contains others.

    Raises:
        StateError: A file cannot be read.
    """
    heads: list[StoredHead] = []
    notes: list[str] = []
    for file in files:
        invalid = 0
        for signed in statements.read(file):
            try:
                heads.append(StoredHead(signed.author, TreeHead.read(signed), file))
            except ProtocolError:
                invalid += 1
        if invalid:
            notes.append(f"{invalid} heads in {file} do not carry their author's signature and count for nothing")
    return heads, notes
