"""Audits a ledger offline, without trusting its owner: on its own, and against the tree heads that notaries keep.

A ledger has one entry for each message (frame) that a peer has sent. A *tree head* is the peer's signed statement of
the ledger's size and Merkle root, and a *notary* is another peer that keeps such heads.

On its own, a ledger can only be self-consistent: each line's checksum follows from the previous one, and the entries
match the heads that the owner signed. However, the owner could sign a different history that is just as consistent.
Notaries prevent this, because a head that an honest peer has kept fixes every entry under it. Entries after the newest
notarised head can still be rewritten.

The fields and verdicts of the JSON report call notaries "witnesses", because their names are part of a released format.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from swarm.identity.peer_id import PeerId
from swarm.sovereignty.auditing.disclosure import REFUTED, Disclosure
from swarm.sovereignty.auditing.stored_heads import (
    CollectedHeads,
    StoredHead,
    collect_heads,
    without_lost_heads,
)
from swarm.sovereignty.entry import Entry, event_of, has_valid_check
from swarm.sovereignty.ledger import read_lines, try_decode_line
from swarm.sovereignty.merkle import Frontier
from swarm.sovereignty.permit import Kind
from swarm.text.escaping import printable

_FRAMING_BYTES = 4 + 16
"""The length prefix and the authentication tag that a direct connection (`swarm.net.tcp.lane`) adds to each frame."""
_SEGMENT_BYTES = 1448
"""The TCP payload of a full packet of 1,500 bytes."""
_HEADER_BYTES = 14 + 20 + 32
"""The headers of Ethernet, IPv4 and TCP with timestamps."""
_MAX_NAMED_FAULTS = 5
"""The number of faults that a report spells out. Further ones are only counted."""
Recognise = Callable[[Entry], Kind | None]
"""Classifies a `corpus` entry from before release 0.10 as either text or model files, or returns None if it cannot."""
OnEntry = Callable[[Entry], None]
"""Receives each entry as it is read, before it is known whether the whole is intact."""


def on_wire_bytes(payload_bytes: int) -> int:
    """Estimate the bytes that a network interface counts for one frame, to compare a ledger with its counters.

    The estimate adds framing and packet headers to the payload. It leaves out acknowledgements of incoming data (up to
    2.3 % of that data), handshakes, retransmissions, and libp2p's idle traffic and framing.
    """
    framed_bytes = payload_bytes + _FRAMING_BYTES
    segments = (framed_bytes + _SEGMENT_BYTES - 1) // _SEGMENT_BYTES
    return framed_bytes + segments * _HEADER_BYTES


class Code(StrEnum):
    """The stable codes for the kinds of fault that a ledger can have."""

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
    """A fault in a ledger, with an explanation for people."""

    code: Code
    text: str


@dataclass
class Replay:
    """The totals, Merkle roots and faults from one pass over a ledger file."""

    entries: int = 0
    torn: int = 0
    """The number of lines that a crash cut short. Their frames did not leave."""
    totals: Counter[str] = field(default_factory=Counter[str])
    recipients: Counter[str] = field(default_factory=Counter[str])
    wire_bytes: int = 0
    """The estimated size of all frames, as a network interface would count them."""
    roots: dict[int, bytes] = field(default_factory=dict[int, bytes])
    """The Merkle root at each size that a head has, and at the size of the whole ledger."""
    faults: list[Fault] = field(default_factory=list[Fault])
    disclosure: Disclosure = field(default_factory=Disclosure)

    def count(self, entry: Entry, recognise: Recognise | None) -> None:
        """Add an entry's bytes to the totals."""
        self.totals[entry.kind] += entry.bytes
        self.recipients[entry.peer] += entry.bytes
        if entry.bytes:
            self.wire_bytes += on_wire_bytes(entry.bytes)

        recognised = None
        if recognise is not None and entry.kind is Kind.CORPUS:
            recognised = recognise(entry)
        self.disclosure.add(entry.kind, entry.bytes, entry.permit, recognised)


@dataclass(frozen=True)
class Audit:
    """The result of an audit, which `tapestry audit verify` prints as text or JSON."""

    ledger: str
    peer: str | None
    verdict: str
    """One of "self-consistent, unwitnessed", "witnessed" and "refuted". The first two may end in ", with a gap"."""
    entries: int
    bytes: dict[str, int]
    """The bytes sent, by the kind that the ledger states."""
    recipients: dict[str, int]
    """The bytes sent, by peer id, "directory", or the address of a metrics service."""
    wire_bytes: int
    """The bytes on an Ethernet, including headers, as `on_wire_bytes` estimates them."""
    root: str
    own_heads: int
    torn_lines: int
    witnesses: tuple[str, ...]
    """The notaries' files that contain heads of this ledger."""
    witnessed_entries: int
    """The number of entries under the largest notarised head."""
    unwitnessed_entries: int
    notes: tuple[str, ...]
    faults: tuple[str, ...]
    codes: tuple[str, ...]
    """The distinct codes of the faults."""
    summary: str
    """A paragraph for people on whether text has left, and on what the ledger proves."""
    disclosure: Disclosure
    later_heads: int = 0
    """The number of notarised heads that were signed after the audited copy was made."""

    @property
    def text(self) -> str:
        """The summary and the verdict, for a terminal. `peers.tools.audit` reports who received what."""
        disclosure = self.disclosure
        lines = [
            self.summary,
            "",
            f"{self.verdict}: {self.entries} entries, {sum(self.bytes.values())} bytes sent, root {self.root}",
            f"about {self.wire_bytes} bytes on an Ethernet, headers included, acknowledgements not",
            f"peer {self.peer or 'unknown'}, {self.own_heads} heads of its own",
        ]
        if disclosure.sandboxes:
            sandboxes = ", ".join(disclosure.sandboxes)
            lines.append(f"the trainer's sandbox, as this machine reported it: {sandboxes}")
        if self.witnesses:
            lines.append(
                f"witnessed: the first {self.witnessed_entries} entries, by {len(self.witnesses)} notary files; "
                f"unwitnessed tail: {self.unwitnessed_entries} entries"
            )
        lines += self.notes
        return "\n".join(map(printable, lines))


def audit(
    ledger: Path,
    notaries: Sequence[Path],
    owner: PeerId | None,
    *,
    until_s: float = math.inf,
    recognise: Recognise | None = None,
    on_entry: OnEntry | None = None,
) -> Audit:
    """Check a ledger for consistency with itself, with its owner's heads, and with the heads that notaries keep.

    Args:
        notaries: Files of heads, folders of such files, or other peers' state folders.
        owner: The peer whose ledger this should be. By default, it is inferred from the files beside it.
        until_s: The time at which the audited copy was made, in Unix seconds. Heads that were signed later are not
            compared with the ledger, but they are counted and checked for forks.

    Raises:
        StateError: A file cannot be read, or there are notaries but the ledger's owner is unknown.
    """
    heads = collect_heads(ledger, notaries, owner, until_s)
    sizes = [stored.head.size for stored in (*heads.own, *heads.notarised)]
    replay = read_ledger(ledger, sizes, recognise, on_entry)
    heads = without_lost_heads(heads, replay.disclosure.gaps, replay.roots)
    faults = _find_faults(heads, replay)

    notes = list(heads.notes)
    if notaries and not heads.notarised and not heads.lost:
        notes.append("no notary holds a head of this peer")
    if heads.own and heads.own[-1].head.size < replay.entries:
        notes.append(f"entries from {heads.own[-1].head.size} onwards are not signed yet")

    notarised_size = max((stored.head.size for stored in heads.notarised), default=0)
    if faults:
        verdict = "refuted"
        summary = REFUTED
    else:
        verdict = "witnessed" if heads.notarised else "self-consistent, unwitnessed"
        if replay.disclosure.gaps:
            verdict += ", with a gap"
        summary = replay.disclosure.summarise_ledger(replay.entries, notarised_size)

    return Audit(
        ledger=str(ledger),
        peer=heads.owner,
        verdict=verdict,
        entries=replay.entries,
        bytes=dict(replay.totals),
        recipients=dict(replay.recipients),
        wire_bytes=replay.wire_bytes,
        root=replay.roots[replay.entries].hex(),
        own_heads=len(heads.own),
        torn_lines=replay.torn,
        witnesses=tuple(sorted({str(stored.file) for stored in heads.notarised})),
        witnessed_entries=min(notarised_size, replay.entries),
        unwitnessed_entries=max(0, replay.entries - notarised_size),
        notes=tuple(notes),
        faults=_describe_faults(faults),
        codes=tuple(dict.fromkeys(fault.code.value for fault in faults)),
        summary=summary,
        disclosure=replay.disclosure,
        later_heads=len(heads.later),
    )


def read_ledger(
    path: Path, sizes: Iterable[int], recognise: Recognise | None = None, on_entry: OnEntry | None = None
) -> Replay:
    """Read a whole ledger, check each line against the previous one, and compute the Merkle roots at `sizes`.

    Raises:
        StateError: The file cannot be read.
    """
    replay = Replay()
    frontier = Frontier()
    wanted_sizes = set(sizes)
    expected_n = 0
    previous_check = 0

    for number, line in enumerate(read_lines(path), 1):
        entry = try_decode_line(line)
        if entry is None:
            replay.torn += 1
            # A line that a crash cut short has no closing brace.
            if line.rstrip().endswith(b"}"):
                text = f"line {number}: not as a ledger writes its lines, so it was edited"
                replay.faults.append(Fault(Code.EDITED, text))
            continue

        if entry.n > expected_n:
            text = f"line {number}: entries {expected_n} to {entry.n - 1} are missing"
            replay.faults.append(Fault(Code.MISSING, text))
        elif entry.n < expected_n:
            text = f"line {number}: entry {entry.n} stands where entry {expected_n} should: inserted or reordered"
            replay.faults.append(Fault(Code.REORDERED, text))
        elif not has_valid_check(line, entry, previous_check):
            text = f"line {number}: entry {entry.n} was edited, or the one before it"
            replay.faults.append(Fault(Code.EDITED, text))
        # Continue from this entry even if it is faulty, so that one fault is not reported again for every later line.
        expected_n = entry.n + 1
        previous_check = entry.check

        replay.count(entry, recognise)
        if on_entry is not None:
            on_entry(entry)
        frontier.append(event_of(entry).leaf())
        if frontier.size in wanted_sizes:
            replay.roots[frontier.size] = frontier.root()

    if frontier.size == 0 and replay.torn:
        replay.faults.append(Fault(Code.NOT_A_LEDGER, "no line of it is a ledger's"))
    replay.entries = frontier.size
    replay.roots[frontier.size] = frontier.root()
    return replay


def _find_faults(heads: CollectedHeads, replay: Replay) -> list[Fault]:
    """Return all faults: those in the ledger's lines, in the signed heads, and between the two."""
    faults = [
        Fault(Code.WRONG_SIGNER, f"wrong signer: {stored.file} has a head by {stored.author}")
        for stored in heads.foreign
    ]
    faults += replay.faults
    faults += _compare_with_heads(heads.own, replay, "its own head")
    faults += _find_forks([*heads.notarised, *heads.later])
    faults += _compare_with_heads(heads.notarised, replay, "a notarised head")
    return faults


def _compare_with_heads(heads: Iterable[StoredHead], replay: Replay, description: str) -> Iterator[Fault]:
    """Yield a fault for each signed head that the ledger does not match."""
    for stored in heads:
        size = stored.head.size
        if size > replay.entries:
            text = f"{description} in {stored.file} is over {size} entries, the ledger has {replay.entries}: truncated"
            yield Fault(Code.TRUNCATED, text)
        elif replay.roots[size] != stored.head.root:
            text = f"{description} in {stored.file} says otherwise about the first {size} entries: rewritten"
            yield Fault(Code.REWRITTEN, text)


def _find_forks(heads: Sequence[StoredHead]) -> Iterator[Fault]:
    """Yield a fault for heads of equal size with different roots. Such a pair proves a fork without any ledger."""
    first_by_size: dict[tuple[str, int], StoredHead] = {}
    for stored in heads:
        first = first_by_size.setdefault((stored.head.run_id, stored.head.size), stored)
        if first.head.root != stored.head.root:
            text = f"forked: {first.file} and {stored.file} hold different heads over {stored.head.size} entries"
            yield Fault(Code.FORKED, text)


def _describe_faults(faults: Sequence[Fault]) -> tuple[str, ...]:
    """Return the texts of the first few faults, and a count of the others."""
    texts = [fault.text for fault in faults[:_MAX_NAMED_FAULTS]]
    if len(faults) > _MAX_NAMED_FAULTS:
        texts.append(f"and {len(faults) - _MAX_NAMED_FAULTS} more")
    return tuple(texts)
