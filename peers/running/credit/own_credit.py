"""Reads one peer's credit and its run's progress from that peer's state folder, for `tapestry status`.

The figures come from the same sums over the commit records as those of the run's public page, so the two agree.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from peers.running.credit.records import Records
from peers.running.credit.sums import Sums
from peers.terminal.figures import format_count, format_large_number, format_percent
from swarm.chain.run import Run
from swarm.charter import files
from swarm.clock import process_s
from swarm.errors import ProtocolError, StateError, TapestryError
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sovereignty.auditing.stored_heads import newest_head
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.text.escaping import shell_word

_SUMS_NAME = "credit-sums"
_RECORDS_PER_BATCH = 50
_READING_LIMIT_S = 10.0
"""The records of a long run take minutes to read. The sums are saved, so the next call continues after this limit."""


class OwnCredit(msgspec.Struct, frozen=True, kw_only=True):
    """A run's progress up to a round, and one peer's part in it."""

    round: int
    is_complete: bool
    """Whether `round` is the last one in the state folder. Otherwise there was no time to read them all."""
    tokens: int
    planned_tokens: int | None
    peers: int
    """The number of peers that any round has counted."""
    own_rounds: int
    own_tokens: int
    rank: int | None
    """The peer's place by tokens, beginning with 1, or None if no round has counted it."""
    page: str | None
    """The address of the run's public page, if the charter names one."""


def read_own_credit(state: Path) -> OwnCredit | None:
    """Return the credit of the peer with this state folder, or None if it has not begun, or its files are damaged."""
    try:
        run = Run(files.read(state / CHARTER_NAME).charter)
        peer = newest_head(state / LEDGER_NAME).author
        return count_credit(run, state, peer)
    except TapestryError, ProtocolError, OSError:
        return None


def count_credit(run: Run, state: Path, peer: PeerId, limit_s: float = _READING_LIMIT_S) -> OwnCredit:
    """Add the folder's new records to its saved sums, for about `limit_s` at most, and return a peer's credit.

    Raises:
        StateError: The disk refuses a read.
        ProtocolError: A record is damaged.
    """
    records = Records(run, state)
    sums = Sums.load(state / _SUMS_NAME, run.id)
    saved_digest = sums.now.digest
    deadline_s = process_s() + limit_s
    is_complete = sums.extend(records, _RECORDS_PER_BATCH)
    while not is_complete and process_s() < deadline_s:
        is_complete = sums.extend(records, _RECORDS_PER_BATCH)

    totals = sums.now
    if totals.digest != saved_digest:
        with suppress(StateError):  # The folder may be read-only, or its disk full.
            sums.save(state / _SUMS_NAME)

    charter = records.rules(totals.round).charter
    own = totals.credit.get(peer)
    return OwnCredit(
        round=totals.round,
        is_complete=is_complete,
        tokens=totals.tokens,
        planned_tokens=charter.lr_decay.tokens or None,
        peers=len(totals.credit),
        own_rounds=0 if own is None else own.rounds,
        own_tokens=0 if own is None else own.tokens,
        rank=None if own is None else totals.ranking().index(peer) + 1,
        page=charter.run.page or None,
    )


def describe_credit(credit: OwnCredit, state: Path) -> list[str]:
    """Return the lines on the peer's share, the run's progress and its page."""
    if credit.page:
        page_line = f"its page: {credit.page}"
    else:
        page_line = f"to see its page: tapestry page {shell_word(state)} --out site"
    if not credit.is_complete:
        return [f"the run's records are counted up to round {credit.round:,}: repeat this for your share", page_line]

    lines: list[str] = []
    if credit.rank is not None:
        share = format_percent(credit.own_tokens / max(1, credit.tokens))
        lines.append(f"your share: {share} of the run's tokens, in place {credit.rank:,} of {credit.peers:,}")

    progress = f"the run: {format_count(credit.round, 'round')}, {credit.tokens:,} tokens"
    if credit.planned_tokens:
        done = format_percent(credit.tokens / credit.planned_tokens)
        progress += f", {done} of the planned {format_large_number(credit.planned_tokens)}"
    return [*lines, progress, page_line]
