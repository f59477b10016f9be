"""Keeps the newest score report of each member's peer, and checks the reports that arrive.

A *report* is a peer's signed list of all the scores that it shares (`wire.ScoreReport`), so any node can pass it on. A
peer takes a score back by signing a report without it. A report is kept if:

  1. its author has signed it, and has a member's passport that is not revoked;
  2. its texts and numbers are within the limits below;
  3. its scores were measured on the chain that this node follows.

Nobody can check that a score is true, so scores decide nothing in the rounds. This module does no I/O.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise

from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import PassportError, ProtocolError
from swarm.events import PeerScores, SharedScore
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.sovereignty.policy import MAX_SCORE_NAME_CHARACTERS
from swarm.sovereignty.score_rules import SCORE_KINDS

MAX_SCORES = 32
MAX_POINTS = 128
MAX_MAGNITUDE = 1e15
"""The bound on a score's numbers, which keeps differences finite and tables readable."""
MAX_REPORT_BYTES = 128 * wire.KIB
MAX_REPORTS = 512
MAX_REPORTS_PER_MEMBER = 16
MAX_BATCH_BYTES = 512 * wire.KIB
"""The limit on the reports in one frame. The rest follow in later exchanges."""
MAX_FRAME_BYTES = MAX_BATCH_BYTES + 128 * wire.KIB
"""The limit on such a frame, with its signatures and its list of known reports."""
_MAX_SERIAL = 2**62

Serials = tuple[tuple[PeerId, int], ...]


@dataclass(frozen=True)
class CheckedReport:
    """A well-formed report with a valid signature."""

    sealed: wire.Sealed
    report: wire.ScoreReport
    passport: SignedPassport

    @property
    def member(self) -> str:
        return self.passport.payload.member


class Scoreboard:
    """The reports that one node or observer holds."""

    def __init__(self, rules: Callable[[], Rules], is_on_chain: Callable[[int, bytes], bool]) -> None:
        """Create an empty scoreboard.

        Args:
            rules: Returns the rules in force.
            is_on_chain: Returns whether the state after a round has the given digest.
        """
        self._rules = rules
        self._is_on_chain = is_on_chain
        self.reports: dict[PeerId, CheckedReport] = {}

    @property
    def serials(self) -> Serials:
        """The author and the serial number of each report, which together identify the scoreboard's content."""
        return tuple(sorted((peer, held.report.serial) for peer, held in self.reports.items()))

    def scores(self) -> tuple[PeerScores, ...]:
        """Return the scores of the peers that share any, ordered by member."""
        entries = [
            PeerScores(peer=peer, member=held.member, scores=held.report.scores)
            for peer, held in self.reports.items()
            if held.report.scores
        ]
        return tuple(sorted(entries, key=lambda entry: (entry.member, entry.peer)))

    def merge(self, reports: Sequence[wire.Sealed]) -> str:
        """Add the reports that are valid and new. Return what is wrong with a malformed one, or "" if there is none."""
        fault = ""
        # Verifying takes time, so a sender cannot have it repeated for one author.
        by_author = {sealed.author: sealed for sealed in reports[:MAX_REPORTS]}
        for sealed in by_author.values():
            try:
                self._add(_read_report(sealed))
            except (ProtocolError, PassportError) as error:
                fault = str(error)
        return fault

    def _add(self, new: CheckedReport) -> None:
        author = new.sealed.author
        old = self.reports.get(author)
        if old is not None and old.report.serial >= new.report.serial:
            return
        # Neither is the sender's fault, because it may know an amendment or a round that has not arrived here yet.
        if not self._is_admitted(new) or not self._is_on_chain(new.report.round, new.report.state_digest):
            return

        self.reports[author] = new
        # Only the same member's reports make room, so that no member can crowd out another.
        of_member = [held for held in self.reports.values() if held.member == new.member]
        if len(of_member) > MAX_REPORTS_PER_MEMBER or len(self.reports) > MAX_REPORTS:
            oldest = min(of_member, key=lambda held: held.report.serial)
            del self.reports[oldest.sealed.author]

    def _is_admitted(self, held: CheckedReport) -> bool:
        passport = held.passport.payload
        if passport.member == OPEN_MEMBER or passport.role != "peer":
            return False
        # Checking as of the passport's first moment ignores its expiry, which scores outlast.
        verdict = self._rules().admit(held.passport, held.sealed.author, passport.not_before)
        return isinstance(verdict, Admitted)

    def drop_revoked(self) -> None:
        """Drop the reports of peers that are banned, or whose member has left."""
        self.reports = {peer: held for peer, held in self.reports.items() if self._is_admitted(held)}

    def drop_after(self, round_number: int) -> None:
        """Drop the reports with scores of later rounds, after a rollback. Their authors will sign shorter ones."""
        self.reports = {peer: held for peer, held in self.reports.items() if held.report.round <= round_number}

    def newer_than(self, known: Serials) -> list[CheckedReport]:
        """Return the reports that the holder of `known` lacks, as many as fit in a frame."""
        serials = dict(known[:MAX_REPORTS])
        missing = [held for peer, held in self.reports.items() if held.report.serial > serials.get(peer, -1)]
        # Short reports go first, so that one member's long ones cannot hold up all the others.
        missing.sort(key=lambda held: len(held.sealed.payload))

        batch: list[CheckedReport] = []
        size_bytes = 0
        for held in missing:
            size_bytes += len(held.sealed.payload)
            if size_bytes > MAX_BATCH_BYTES:
                break
            batch.append(held)
        return batch


def find_score_holders(announcements: Iterable[wire.Announcement]) -> list[PeerId]:
    """Return the members' peers to ask for reports: those that can be dialled, or else those behind a relay."""
    online = [entry for entry in announcements if entry.phase != "leaving"]
    of_members = [entry for entry in online if passports.decode(entry.passport).payload.member != OPEN_MEMBER]
    dialable = [entry.peer for entry in of_members if entry.dialable]
    return sorted(dialable or [entry.peer for entry in of_members if entry.relays])


def _read_report(sealed: wire.Sealed) -> CheckedReport:
    """Verify and decode a report, or raise `ProtocolError` or `PassportError`."""
    if len(sealed.payload) > MAX_REPORT_BYTES:
        raise ProtocolError(f"a report is longer than {MAX_REPORT_BYTES:,} bytes")
    report = wire.unseal(sealed, wire.ScoreReport)
    if len(report.scores) > MAX_SCORES:
        raise ProtocolError(f"a report has {len(report.scores):,} scores, and the limit is {MAX_SCORES}")
    for score in report.scores:
        fault = find_score_fault(score)
        if fault:
            raise ProtocolError(fault)

    if report.round != max((score.round for score in report.scores), default=0):
        raise ProtocolError("a report's round is not that of its newest score")
    if not 0 <= report.serial <= _MAX_SERIAL:
        raise ProtocolError("a report's serial number is out of range")
    return CheckedReport(sealed, report, passports.decode(report.passport))


def find_score_fault(score: SharedScore) -> str:
    """Return why a score cannot be on the scoreboard, or "" if it can."""
    if not score.name or score.kind not in SCORE_KINDS:
        return "a score has no name, or an unknown kind"
    for text in (score.name, score.language):
        if len(text) > MAX_SCORE_NAME_CHARACTERS or not text.isprintable():
            return f"a score's name and language must be at most {MAX_SCORE_NAME_CHARACTERS} printable characters"

    if not 1 <= len(score.curve) <= MAX_POINTS:
        return f"a curve must have 1 to {MAX_POINTS} points"
    rounds, values = zip(*score.curve, strict=True)
    is_rising = all(earlier < later for earlier, later in pairwise(rounds))
    if not is_rising or not 0 <= score.start_round <= score.best_round <= score.round <= wire.MAX_ROUND:
        return "a curve's rounds are out of order or out of range"

    numbers = (*values, score.best, *(score.interval or ()))
    # A NaN fails every comparison, so the test must be for the good case.
    if not all(abs(number) <= MAX_MAGNITUDE for number in numbers):
        return f"a score is NaN, or larger than {MAX_MAGNITUDE:g}"
    return ""
