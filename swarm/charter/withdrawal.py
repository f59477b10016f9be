"""A member's statement that it has withdrawn data from a run.

The statement is part of a revocation (`revocation.py`), so the member signs it alone and a commit record carries it. It
says that no round before `first_round` counted the data, and that no update of the member does from that record on.
Only the member's own ledgers can show whether this is true. `swarm.chain.withdrawals` finds the affected rounds.

The statement names no file and quotes no text, unless the member chooses to give a `name`. It has no digest that a
holder of the data could test either, because it reaches strangers with every export, and they could test their guesses.
"""

from itertools import chain
from typing import Literal

import msgspec

from swarm.charter.checks import check_digest, check_name, check_peer_id
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

MAX_LISTED = 64
"""The limit on each list in a statement, which every peer has to store."""
_MAX_ROUND = 2**40

DataKind = Literal["dataset", "folder", "file"]


class Withdrawal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a member states about data that it has withdrawn."""

    id: str
    """A salted commitment to the data's name and content, in hex. The member's ledgers have an entry with this id."""
    member: str
    kind: DataKind
    name: str = ""
    """What the member calls the data in public, if anything."""
    artefacts: tuple[str, ...] = ()
    """The public ids of the newest versions of the member's data sets that contained the data."""
    first_round: int
    """The first round that counted the data or may have, or 0 if none did."""
    clean_record: str = ""
    """The hex digest of the record before `first_round` at the time of the statement, if there is such a record."""
    peers: tuple[PeerId, ...] = ()
    """The member's peers on whose ledgers the statement rests."""
    assumed: tuple[PeerId, ...] = ()
    """The member's peers whose ledgers were missing, so that all of their updates count as made from the data."""
    unaffected: tuple[PeerId, ...] = ()
    """The member's other peers that never had the data."""
    stopped: tuple[PeerId, ...] = ()
    """The member's peers on other machines, where it has withdrawn the data by a separate command."""


def check_withdrawal(withdrawal: Withdrawal) -> None:
    """Raise `CharterError` for the first rule that a statement's contents break."""
    check_digest("the withdrawal's id", withdrawal.id)
    check_name("the withdrawal's member", withdrawal.member)
    if withdrawal.name:
        check_name("the withdrawn data's name", withdrawal.name)
    if not 0 <= withdrawal.first_round <= _MAX_ROUND:
        raise CharterError(f"the withdrawal begins in round {withdrawal.first_round}, expected 0 to {_MAX_ROUND}")
    if withdrawal.clean_record:
        check_digest("the withdrawal's clean record", withdrawal.clean_record)

    peer_lists = (withdrawal.peers, withdrawal.assumed, withdrawal.unaffected, withdrawal.stopped)
    if max(map(len, (withdrawal.artefacts, *peer_lists))) > MAX_LISTED:
        raise CharterError(f"the withdrawal lists more than {MAX_LISTED} artefacts or peers")
    for artefact in withdrawal.artefacts:
        check_digest("an artefact of the withdrawal", artefact)
    for peer in chain(*peer_lists):
        check_peer_id("a peer of the withdrawal", peer)


def describe_kind(kind: DataKind) -> str:
    """Return the noun for a kind of data."""
    return "data set" if kind == "dataset" else kind


def describe_data(withdrawal: Withdrawal) -> str:
    """Name the withdrawn data, as far as the member has chosen to."""
    noun = describe_kind(withdrawal.kind)
    return f'the {noun} "{withdrawal.name}"' if withdrawal.name else f"a {noun}"


def describe_withdrawal(withdrawal: Withdrawal) -> str:
    """Say who has withdrawn what, and when it was first trained on."""
    effect = f"was first trained on in round {withdrawal.first_round:,}"
    if not withdrawal.first_round:
        effect = "no round has counted"
    return f"{withdrawal.member} has withdrawn {describe_data(withdrawal)}, which {effect}"
