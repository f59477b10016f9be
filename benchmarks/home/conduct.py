"""Compares what the simulated PCs really did with the blame and the credit that the run gave them.

It is used in a *rough* run, in which some PCs break and send bad updates (`day.py`). A PC is *named* when an event or a
log message objects to its work. Its *credit* is the tokens that the run's public page attributes to it. Ideally, every
broken PC is named soon and gets no more credit, and no honest PC is ever named.
"""

import re
from collections.abc import Mapping
from pathlib import Path

import msgspec

from benchmarks.home.links import HostLink
from peers.running.credit.records import Records
from swarm import events
from swarm.chain.records import Decided, Record
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire

_BLAMING_EVENTS = events.OwnerRefused, events.OwnerBarred, events.HardwareFault, events.LedgerForked
_BLAMING_NOTE = re.compile(r"\bupdates? of\b|\baudit|\bspot.check|\brun ban\b")
"""Matches the notes that object to a PC's work, but not those about lost connections or busy peers."""
_PARDONING_NOTE = "agree with the others' again"
_SHORT_ID_LENGTH = 8
"""Messages identify a peer by this many characters from the end of its id."""


class Case(msgspec.Struct, kw_only=True):
    """A PC that was broken, or that was blamed although it was honest."""

    host: int
    fault: str = ""
    broken_s: int | None = None
    """When it made its first broken update."""
    named_s: int | None = None
    """When a message first blamed it."""
    text: str = ""
    """That first message."""
    messages: int = 0
    """The number of messages that blamed it."""


class Conduct:
    """Tracks which PCs broke, which were blamed, and how much credit each got. It sees every event and new record."""

    def __init__(self, run: Run, links: Mapping[PeerId, HostLink]) -> None:
        self._page = Records(run, Path())  # it is handed each record, and reads no file
        self._hosts = [link.host for link in links.values()]
        self._pcs = {peer: number for number, peer in enumerate(links) if self._hosts[number].kind != "server"}
        self._first_broken_round: dict[int, int] = {}
        self.faulty_pcs = sum(bool(host.fault) for host in self._hosts)
        self.broken: dict[int, Case] = {}
        self.honest_named: dict[int, Case] = {}
        self.tokens = 0
        """The tokens that the run has trained on so far."""
        self.credit = 0
        """The tokens for which the run's public page has given credit."""
        self.unearned_credit = 0
        """The part of `credit` that went to PCs after they broke."""
        self.checked_credit = 0
        """The part of `credit` that went to PCs which had passed their latest spot checks."""
        self.spot_check_tokens = 0
        """The cost of all spot checks, as the tokens that the PCs could have trained on in that time."""

    def add_broken_update(self, host: int, round_number: int) -> None:
        """Note a broken update. From that round on, the PC's credit counts as unearned."""
        self._first_broken_round.setdefault(host, round_number)
        self.broken.setdefault(host, Case(host=host, fault=self._hosts[host].fault, broken_s=round(monotonic_s())))

    def add_event(self, event: events.AnyEvent) -> None:
        """Count an event against each PC that it blames."""
        if isinstance(event, _BLAMING_EVENTS) or (isinstance(event, events.AuditVerdict) and not event.has_passed):
            text = f"{type(event).__name__}: {event.peer}"
        elif isinstance(event, events.Note) and _BLAMING_NOTE.search(event.text) and _PARDONING_NOTE not in event.text:
            text = event.text
        else:
            return

        for peer, host in self._pcs.items():
            if peer[-_SHORT_ID_LENGTH:] not in text:
                continue
            case = self.broken.get(host)
            if case is None:
                case = self.honest_named.setdefault(host, Case(host=host))
            case.messages += 1
            if case.named_s is None:
                case.named_s = round(monotonic_s())
                case.text = text

    def add_record(self, decided: Decided) -> None:
        """Add the credit that the run's public page gives for a new record."""
        summary = self._page.summarise(decided, wire.decode(decided.record, Record))  # pyright: ignore[reportPrivateUsage]
        self.tokens += summary.tokens
        for share in summary.shares:
            self.credit += share.tokens
            if share.standing is Standing.CHECKED:
                self.checked_credit += share.tokens
            if summary.number >= self._first_broken_round.get(self._pcs[share.peer], wire.MAX_ROUND):
                self.unearned_credit += share.tokens
