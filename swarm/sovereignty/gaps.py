"""Defines a *gap*, the part of its own ledger that a peer has lost because its state folder is an older copy.

Other peers still hold signed tree heads of the lost entries, which the ledger will never match again. The peer
therefore declares the gap in a ledger entry, and audits then report those heads as lost instead of forged:

    gap/<kept entries>/<signed entries>/<first round>/<last round>/<since>/<until>      times in Unix milliseconds

Nobody can tell a restored backup from a ledger that its owner has cut on purpose. So a gap proves no innocence. It only
replaces a contradiction by a permanent admission that the ledger is incomplete, which every audit states first.
"""

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

import msgspec

from swarm.sovereignty.entry import Entry
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.signed import FrameReceipt, TreeHead

GAP_ENTRY = "gap/"
"""The prefix of the ledger entry that declares a gap."""
_GAP_LINE = re.compile(r"gap/([0-9]{1,16})/([0-9]{1,16})/([0-9]{1,16})/([0-9]{1,16})/([0-9]{1,14})/([0-9]{1,14})")
_CLOCK_TOLERANCE_S = 60.0
"""Receipts bear the time of another machine."""


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """A lost part of a ledger."""

    kept_entries: int
    """The number of entries under the last head that the older copy had. The lost history began with the same ones."""
    signed_entries: int
    """The number of entries under the largest known head of the lost history, or 0 if none is known."""
    first_round: int
    last_round: int
    """The last round that the lost history is known to have reached."""
    since_s: float
    """When the last kept head was signed, in Unix seconds, or 0 if the copy had none."""
    until_s: float
    """When the gap was noticed."""

    @property
    def line(self) -> str:
        """The gap as it is written in the permit field of its ledger entry."""
        times_ms = (round(self.since_s * 1000), round(self.until_s * 1000))
        numbers = (self.kept_entries, self.signed_entries, self.first_round, self.last_round, *times_ms)
        return GAP_ENTRY + "/".join(map(str, numbers))

    @property
    def description(self) -> str:
        """What the ledger lacks, as the object of a sentence."""
        period = f"from {_format_time(self.since_s)} to" if self.since_s else "before"
        rounds = f"round {self.last_round}"
        if self.first_round < self.last_round:
            rounds = f"rounds {self.first_round} to {self.last_round}"
        return f"what this peer sent {period} {_format_time(self.until_s)} UTC, in about {rounds}"

    def covers(self, head: TreeHead) -> bool:
        """Return whether a head that the ledger does not match belongs to this lost history."""
        return head.size > self.kept_entries and head.at <= self.until_s


def read_gap(permit: str) -> Gap | None:
    """Parse the permit field of a ledger entry as a gap, or return None if it is something else."""
    match = _GAP_LINE.fullmatch(permit)
    if match is None:
        return None
    kept, signed, first_round, last_round, since_ms, until_ms = map(int, match.groups())
    return Gap(
        kept_entries=kept,
        signed_entries=signed,
        first_round=first_round,
        last_round=last_round,
        since_s=since_ms / 1000,
        until_s=until_ms / 1000,
    )


def gaps_among(entries: Iterable[Entry]) -> list[Gap]:
    """Return the gaps that these ledger entries declare."""
    declared = (read_gap(entry.permit) for entry in entries if entry.kind is Kind.DECISION)
    return [gap for gap in declared if gap is not None]


def receipts_over_gaps(gaps: Sequence[Gap], receipts: Sequence[FrameReceipt]) -> set[int]:
    """Return the numbers of those receipts of one peer that may list frames whose entries are lost.

    A receipt lists what has arrived since the previous one, so the first one after a gap counts too.
    """
    numbers: set[int] = set()
    for gap in gaps:
        end_s = gap.until_s + _CLOCK_TOLERANCE_S
        first_later_s = min((receipt.at for receipt in receipts if receipt.at > gap.until_s), default=end_s)
        begin_s = gap.since_s - _CLOCK_TOLERANCE_S
        numbers.update(receipt.number for receipt in receipts if begin_s <= receipt.at <= max(end_s, first_later_s))
    return numbers


def _format_time(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M}"
