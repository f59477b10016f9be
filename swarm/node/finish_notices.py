"""Keeps and verifies the notices with which peers state that a run has finished.

All peers exit after the last round, and a consortium's server may read neither the records nor the model. So that a
peer which was off can still learn of the end, every peer leaves a signed notice with the server. A notice names only
the last round and its author, which the DHT has shown to everybody.

The server is not trusted. Notices count only if the members have signed an amendment that ends the run, and if they
come from more members than may be dishonest. A peer demands more before it stops for them (`finish_watch.py`).
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, may_vote
from swarm.charter.epochs import Rules
from swarm.charter.faults import fault_tolerance
from swarm.errors import PassportError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.round.local_peer import SHORT_CALL_S
from swarm.storage.disk import read_file, replace_file

_FILE_NAME = "finish-notices"
_MAX_NOTICE_BYTES = passports.MAX_PASSPORT_BYTES + wire.KIB
_MAX_ANSWER_BYTES = wire.MAX_FINISH_NOTICES * (_MAX_NOTICE_BYTES + wire.KIB)


@dataclass(frozen=True)
class Finish:
    """The end of a run, as enough of its members have stated it."""

    round: int
    term: int
    members: tuple[str, ...]
    """The members whose peers have the final model."""
    peers: frozenset[PeerId]
    """The authors of the notices."""


@dataclass(frozen=True)
class VerifiedNotice:
    """A valid notice, and the member that it speaks for."""

    signed: wire.Sealed
    member: str
    term: int
    round: int


class FinishNotices:
    """The newest valid notice of each peer. With a state folder, they survive a restart."""

    def __init__(self, state: Path | None = None) -> None:
        self._path = None if state is None else state / _FILE_NAME
        self.signed: tuple[wire.Sealed, ...] = ()
        """The notices as they were signed. They are verified again whenever they are used, as the rules may change."""
        if self._path is not None:
            with suppress(StateError, ProtocolError):  # Any finished peer that starts again replaces its lost notice.
                self.signed = wire.decode(read_file(self._path) or b"", wire.FinishIs).notices

    def add(self, notices: Iterable[wire.Sealed], rules: Rules) -> None:
        """Keep those of the notices that are valid under these rules, and newer than their authors' earlier ones."""
        newest = _newest_of_each_peer([*self.signed, *notices], rules)
        kept = _members_in_turn(newest)[: wire.MAX_FINISH_NOTICES]
        self._keep(tuple(notice.signed for notice in kept))

    def drop_before(self, term: int, rules: Rules) -> None:
        """Forget the notices of earlier terms, because a restart that begins `term` has resumed the run."""
        newest = _newest_of_each_peer(self.signed, rules)
        self._keep(tuple(notice.signed for notice in newest if notice.term >= term))

    def _keep(self, signed: tuple[wire.Sealed, ...]) -> None:
        if signed == self.signed:
            return
        self.signed = signed
        if self._path is not None:
            with suppress(StateError):  # With a full disk, they are still passed on until this process ends.
                replace_file(self._path, [wire.encode(wire.FinishIs(signed))])

    def finishes(self, rules: Rules) -> list[Finish]:
        """Return the ends that more members have stated than may be faulty, the latest first."""
        notices_by_end: dict[tuple[int, int], list[VerifiedNotice]] = {}
        for notice in _newest_of_each_peer(self.signed, rules):
            notices_by_end.setdefault((notice.term, notice.round), []).append(notice)

        faults = fault_tolerance(rules.charter, rules.revoked).faults
        finishes: list[Finish] = []
        for term, last_round in sorted(notices_by_end, reverse=True):
            notices = notices_by_end[term, last_round]
            members = sorted({notice.member for notice in notices})
            if len(members) > faults:
                peers = frozenset(notice.signed.author for notice in notices)
                finishes.append(Finish(last_round, term, tuple(members), peers))
        return finishes

    def finish(self, rules: Rules) -> Finish | None:
        """Return the latest of `finishes`, or None if there is none."""
        return next(iter(self.finishes(rules)), None)


async def ask_notices(caller: Caller, servers: Sequence[PeerId]) -> list[wire.Sealed]:
    """Return the notices that these servers hold, without verifying them."""
    notices: list[wire.Sealed] = []
    for server in servers:
        answer = await caller.try_ask(server, wire.GetFinish(), wire.FinishIs, _MAX_ANSWER_BYTES, SHORT_CALL_S)
        if answer is not None:
            notices += answer.notices[: wire.MAX_FINISH_NOTICES]
    return notices


def read_notice(signed: wire.Sealed, rules: Rules) -> VerifiedNotice:
    """Verify a notice.

    Raises:
        ProtocolError: The rules set no end, or the notice is not that of a peer which may vote in this run.
    """
    if not rules.charter.run.final_rounds:
        raise ProtocolError("a notice of the finish, although the members have set no end")
    if len(signed.payload) > _MAX_NOTICE_BYTES:
        raise ProtocolError(f"a notice of the finish with more than {_MAX_NOTICE_BYTES} bytes")

    notice = wire.unseal(signed, wire.FinishNotice)
    try:
        passport = passports.decode(notice.passport)
    except PassportError as error:
        raise ProtocolError(f"a notice of the finish with a bad passport: {error}") from None
    # A notice outlasts its author's passport, so that is judged as of its first moment.
    verdict = rules.admit(passport, signed.author, passport.payload.not_before)
    is_peer = isinstance(verdict, Admitted) and verdict.passport.role == "peer"
    if notice.run_id != rules.run_id or not is_peer or not may_vote(rules.charter, passport.payload.member):
        raise ProtocolError("a notice of the finish from a peer that may not vote in this run")
    return VerifiedNotice(signed, passport.payload.member, notice.term, notice.round)


def _newest_of_each_peer(notices: Iterable[wire.Sealed], rules: Rules) -> list[VerifiedNotice]:
    """Return the valid notice with the latest end of each author."""
    newest: dict[PeerId, VerifiedNotice] = {}
    for signed in notices:
        try:
            notice = read_notice(signed, rules)
        except ProtocolError:
            continue
        known = newest.get(signed.author)
        if known is None or (notice.term, notice.round) > (known.term, known.round):
            newest[signed.author] = notice
    return list(newest.values())


def _members_in_turn(notices: Iterable[VerifiedNotice]) -> list[VerifiedNotice]:
    """Order notices so that each member has one before any has a second, and none can crowd out the others."""
    latest_first = sorted(notices, key=lambda notice: (notice.term, notice.round), reverse=True)
    counts = Counter[str]()
    turns: dict[PeerId, int] = {}
    for notice in latest_first:
        counts[notice.member] += 1
        turns[notice.signed.author] = counts[notice.member]
    return sorted(latest_first, key=lambda notice: turns[notice.signed.author])
