"""Checks a ledger offline, without trusting its owner: alone, and against heads that other peers hold.

Alone, a ledger can only be consistent with itself: its lines follow from each other and fit the heads that its owner
signed. The owner's key could sign another such history. Witnesses prevent that: a head that an honest peer holds binds
every entry under it. Entries after the newest witnessed head are not bound.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId, parse_peer_id
from swarm.sovereignty import statements
from swarm.sovereignty.auditing.disclosure import REFUTED, Disclosure
from swarm.sovereignty.entry import Entry, event_of, has_valid_check
from swarm.sovereignty.heads import HEADS_NAME
from swarm.sovereignty.ledger import read_lines, try_decode_line
from swarm.sovereignty.merkle import Frontier
from swarm.sovereignty.notary import NOTARY_FOLDER
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.signed import Signed, TreeHead
from swarm.text.escaping import printable

_FRAMING_BYTES = 4 + 16
_SEGMENT_BYTES = 1448
"""Content of a full packet of 1,500 bytes."""
_HEADER_BYTES = 14 + 20 + 32
_MAX_NAMED = 5
"""Faults that are written out; more of them are counted."""
_MAX_LISTED = 20
"""Recipients that a text lists; the document has them all."""
Recognise = Callable[[Entry], Kind | None]
"""Gives today's kind of an entry of kind `corpus`, or None if it cannot tell."""


def on_wire_bytes(payload_bytes: int) -> int:
    """Bytes that an interface counts for one frame of this length, to compare a ledger with its counters.

    The ledger counts payload. A lane adds a length and a tag, and each TCP segment adds the headers of Ethernet, IPv4
    and TCP with timestamps. Left out are acknowledgements of arriving data (up to 2.3 % of that data), handshakes,
    retransmissions, and libp2p's idle traffic and framing.
    """
    framed = payload_bytes + _FRAMING_BYTES
    return framed + -(-framed // _SEGMENT_BYTES) * _HEADER_BYTES


class Code(StrEnum):
    """Kinds of faults in a ledger. Codes are stable."""

    EDITED = "edited"
    """An entry was changed after it was written."""
    MISSING = "missing"
    """The numbering of the entries has a gap."""
    REORDERED = "reordered"
    """An entry was inserted or moved."""
    NOT_A_LEDGER = "not_a_ledger"
    """No line of the file is a ledger entry."""
    TRUNCATED = "truncated"
    """The ledger is shorter than a head that was signed over it."""
    REWRITTEN = "rewritten"
    """The ledger has another history than a head that was signed over it."""
    FORKED = "forked"
    """Two signed heads over the same number of entries differ."""
    WRONG_SIGNER = "wrong_signer"
    """A head was signed by a peer other than the ledger's owner."""


@dataclass(frozen=True)
class Fault:
    """One fault, with a sentence for people."""

    code: Code
    text: str


@dataclass(frozen=True)
class StoredHead:
    """A tree head with a good signature, and the file that holds it."""

    author: PeerId
    head: TreeHead
    file: Path


@dataclass
class Replay:
    """A ledger file, read once from its first line to its last."""

    entries: int = 0
    torn: int = 0
    """Lines that a crash cut short; their frames did not leave."""
    totals: Counter[str] = field(default_factory=Counter[str])
    recipients: Counter[str] = field(default_factory=Counter[str])
    wire_bytes: int = 0
    """Bytes of all frames as an interface would count them, estimated."""
    roots: dict[int, bytes] = field(default_factory=dict[int, bytes])
    """Merkle roots by number of entries: for each size that a head has, and for the whole ledger."""
    faults: list[Fault] = field(default_factory=list[Fault])
    disclosure: Disclosure = field(default_factory=Disclosure)


@dataclass(frozen=True)
class Audit:
    """The result of an audit."""

    ledger: str
    peer: str | None
    verdict: str
    """"self-consistent, unwitnessed", "witnessed" or "refuted"."""
    entries: int
    bytes: dict[str, int]
    """By kind, as the ledger has it."""
    recipients: dict[str, int]
    """Bytes by peer id, "directory", or the address of a metrics service."""
    wire_bytes: int
    """Bytes on an Ethernet, headers included, estimated by `on_wire_bytes`."""
    root: str
    own_heads: int
    torn_lines: int
    witnesses: tuple[str, ...]
    """Files whose heads bind this ledger."""
    witnessed_entries: int
    unwitnessed_entries: int
    notes: tuple[str, ...]
    faults: tuple[str, ...]
    codes: tuple[str, ...]
    """Kinds of the faults, each once."""
    summary: str
    """Whether text has left, and what the ledger proves, for people."""
    disclosure: Disclosure
    later_heads: int = 0
    """Witnessed heads that were signed after the checked copy was made."""

    @property
    def text(self) -> str:
        sent = sum(self.bytes.values())
        found = self.disclosure
        kinds = {**self.bytes, Kind.CORPUS: found.text_bytes, Kind.MODEL_FILES: found.model_file_bytes}
        kinds[f"{Kind.MODEL_FILES} or {Kind.CORPUS} (before release 0.10 they were one kind)"] = found.unclear_bytes
        lines = [self.summary, "", f"{self.verdict}: {self.entries} entries, {sent} bytes sent, root {self.root}"]
        lines.append(f"about {self.wire_bytes} bytes on an Ethernet, headers included, acknowledgements not")
        lines.append(f"peer {self.peer or 'unknown'}, {self.own_heads} heads of its own")
        if found.sandboxes:
            lines.append(f"the trainer's sandbox, as this machine reported it: {printable(', '.join(found.sandboxes))}")
        if self.witnesses:
            lines.append(
                f"witnessed: the first {self.witnessed_entries} entries, by {len(self.witnesses)} witness files; "
                f"unwitnessed tail: {self.unwitnessed_entries} entries"
            )
        lines += [
            *self.notes,
            "bytes by kind:",
            *format_counts(kinds),
            "bytes by recipient:",
            *format_counts(self.recipients),
        ]
        return "\n".join(lines)


def format_counts(counts: Mapping[str, int]) -> list[str]:
    """A line for each count that is not 0, the largest first."""
    rows = [(name, count) for name, count in Counter(counts).most_common() if count]
    lines = [f"{count:>16,}  {name}" for name, count in rows[:_MAX_LISTED]]
    return [*lines, f"and {len(rows) - _MAX_LISTED} more, see --json"] if len(rows) > _MAX_LISTED else lines


def audit(
    ledger: Path,
    witnesses: Sequence[Path],
    owner: PeerId | None,
    *,
    until_s: float = math.inf,
    recognise: Recognise | None = None,
) -> Audit:
    """Checks a ledger alone, and against the heads in `witnesses` (files, or folders of them).

    `until_s` is when the checked copy was made, in Unix seconds. Heads that its owner signed later are only counted.

    Raises:
        StateError: a file cannot be read, or there are witnesses and the ledger's owner is unknown.
    """
    own, notes = _own_heads(ledger)
    owner = owner or _owner(own, ledger)
    others = [each for each in own if each.author != owner]
    faults = [Fault(Code.WRONG_SIGNER, f"wrong signer: {each.file} has a head by {each.author}") for each in others]
    own = [held for held in own if held.author == owner]
    run_ids = {held.head.run_id for held in own}
    if witnesses and owner is None:
        raise StateError(f"nothing says whose ledger {ledger} is: give --peer")
    held: list[StoredHead] = []
    for path in witnesses:
        folder = path / NOTARY_FOLDER if (path / NOTARY_FOLDER).is_dir() else path  # a state folder, or one of heads
        found, unsigned = read_heads(sorted(folder.glob("*.jsonl")) if path.is_dir() else [path])
        notes += unsigned
        held += [each for each in found if each.author == owner and (not run_ids or each.head.run_id in run_ids)]
    later = [each for each in held if each.head.at > until_s]
    held = [each for each in held if each.head.at <= until_s]
    replay = read_ledger(ledger, [each.head.size for each in (*own, *held)], recognise)
    faults += replay.faults
    faults += _against(own, replay, "its own head")
    faults += _forks([*held, *later])
    faults += _against(held, replay, "a witnessed head")
    witnessed = max((each.head.size for each in held), default=0)
    if witnesses and not held:
        notes.append("no witness holds a head of this peer")
    if own and own[-1].head.size < replay.entries:
        notes.append(f"entries from {own[-1].head.size} on are under no head of its own yet")
    named = [fault.text for fault in faults[:_MAX_NAMED]]
    if len(faults) > _MAX_NAMED:
        named.append(f"and {len(faults) - _MAX_NAMED} more")
    verdict = "refuted" if faults else "witnessed" if held else "self-consistent, unwitnessed"
    return Audit(
        ledger=str(ledger),
        peer=owner,
        verdict=verdict,
        entries=replay.entries,
        bytes=dict(replay.totals),
        recipients=dict(replay.recipients),
        wire_bytes=replay.wire_bytes,
        root=replay.roots[replay.entries].hex(),
        own_heads=len(own),
        torn_lines=replay.torn,
        witnesses=tuple(sorted({str(each.file) for each in held})),
        witnessed_entries=min(witnessed, replay.entries),
        unwitnessed_entries=max(0, replay.entries - witnessed),
        notes=tuple(notes),
        faults=tuple(named),
        codes=tuple(dict.fromkeys(fault.code.value for fault in faults)),
        summary=REFUTED if faults else replay.disclosure.summarise_ledger(replay.entries, witnessed),
        disclosure=replay.disclosure,
        later_heads=len(later),
    )


def owner_of(ledger: Path) -> PeerId | None:
    """The owner of a ledger, by the heads beside it or by its folder's name; None if unknown. Raises StateError."""
    return _owner(_own_heads(ledger)[0], ledger)


def newest_head(ledger: Path) -> Signed:
    """The newest head beside a ledger. Raises StateError if there is none."""
    for signed, _ in statements.newest_first(ledger.with_name(HEADS_NAME), TreeHead.read):
        return signed
    raise StateError(f"no signed head lies beside {ledger}: nothing could be checked against it")


def read_ledger(path: Path, sizes: Iterable[int], recognise: Recognise | None = None) -> Replay:
    """Reads every line, and the roots at `sizes`. Raises StateError when the file cannot be read."""
    replay, edge, wanted, check = Replay(), Frontier(), set(sizes), 0
    for number, line in enumerate(read_lines(path), 1):
        if (entry := try_decode_line(line)) is None:
            replay.torn += 1
            if line.rstrip().endswith(b"}"):  # a line that a crash cut short has no end
                text = f"line {number}: not as a ledger writes its lines, so it was edited"
                replay.faults.append(Fault(Code.EDITED, text))
            continue
        if entry.n > replay.entries:
            text = f"line {number}: entries {replay.entries} to {entry.n - 1} are missing"
            replay.faults.append(Fault(Code.MISSING, text))
        elif entry.n < replay.entries:
            text = f"line {number}: entry {entry.n} stands where entry {replay.entries} should: inserted or reordered"
            replay.faults.append(Fault(Code.REORDERED, text))
        elif not has_valid_check(line, entry, check):
            text = f"line {number}: entry {entry.n} was edited, or the one before it"
            replay.faults.append(Fault(Code.EDITED, text))
        check = entry.check
        replay.entries = entry.n + 1
        replay.totals[entry.kind] += entry.bytes
        recognised = recognise(entry) if recognise and entry.kind is Kind.CORPUS else None
        replay.disclosure.add(entry.kind, entry.bytes, entry.permit, recognised)
        replay.recipients[entry.peer] += entry.bytes
        replay.wire_bytes += on_wire_bytes(entry.bytes) if entry.bytes else 0
        edge.append(event_of(entry).leaf())
        if edge.size in wanted:
            replay.roots[edge.size] = edge.root()
    if not edge.size and replay.torn:
        replay.faults.append(Fault(Code.NOT_A_LEDGER, "no line of it is a ledger's"))
    replay.entries = edge.size
    replay.roots[edge.size] = edge.root()
    return replay


def _against(held: Iterable[StoredHead], replay: Replay, what: str) -> Iterator[Fault]:
    for each in held:
        size = each.head.size
        if size > replay.entries:
            text = f"{what} in {each.file} is over {size} entries, the ledger has {replay.entries}: truncated"
            yield Fault(Code.TRUNCATED, text)
        elif replay.roots[size] != each.head.root:
            text = f"{what} in {each.file} says otherwise about the first {size} entries: rewritten"
            yield Fault(Code.REWRITTEN, text)


def _forks(held: Sequence[StoredHead]) -> Iterator[Fault]:
    """Faults for two signed histories of one length. The two heads prove the fork without any ledger."""
    first: dict[tuple[str, int], StoredHead] = {}
    for each in held:
        other = first.setdefault((each.head.run_id, each.head.size), each)
        if other.head.root != each.head.root:
            text = f"forked: {other.file} and {each.file} hold different heads over {each.head.size} entries"
            yield Fault(Code.FORKED, text)


def _owner(own: Sequence[StoredHead], ledger: Path) -> PeerId | None:
    try:
        return own[-1].author if own else parse_peer_id(ledger.absolute().parent.name)
    except ValueError:
        return None


def _own_heads(ledger: Path) -> tuple[list[StoredHead], list[str]]:
    path = ledger.with_name(HEADS_NAME)
    return read_heads([path]) if path.exists() else ([], ["no signed heads lie beside it"])


def read_heads(files: Iterable[Path]) -> tuple[list[StoredHead], list[str]]:
    """The heads with good signatures in these files, and notes about the others. Raises StateError."""
    held: list[StoredHead] = []
    notes: list[str] = []
    for file in files:
        unsigned = 0
        for signed in statements.read(file):
            try:
                held.append(StoredHead(signed.author, TreeHead.read(signed), file))
            except ProtocolError:
                unsigned += 1
        if unsigned:
            notes.append(f"{unsigned} heads in {file} do not carry their author's signature and count for nothing")
    return held, notes
