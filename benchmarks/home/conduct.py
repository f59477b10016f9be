"""Compares what the PCs of a rough run really did with the blame and the credit that the run gave them."""

import re
from collections.abc import Mapping
from pathlib import Path

import msgspec

from benchmarks.home.links import HostLink
from peers.tools.page.sums import Records
from swarm import events
from swarm.chain.records import Decided, Record
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire

_BLAMING = events.OwnerRefused, events.OwnerBarred, events.HardwareFault, events.LedgerForked
_BLAME, _PARDON = re.compile(r"\bupdates? of\b|\baudit|\brun ban\b"), "agree with the others' again"
"""A note names a PC if it objects to its work. Notes about lost connections and busy donors do not."""
_ID_END = 8
"""Screens show so many last characters of a peer's id."""


class Case(msgspec.Struct, kw_only=True):
    """A PC that was broken, or named while it was honest."""

    host: int
    fault: str = ""
    broken_s: int | None = None
    """When it made its first broken update."""
    named_s: int | None = None
    text: str = ""
    """The first message that named it."""
    messages: int = 0


class Conduct:
    """Sees every event and every new record."""

    def __init__(self, run: Run, links: Mapping[PeerId, HostLink]) -> None:
        self._page = Records(run, Path())  # it is handed each record, and reads no file
        self._hosts = [link.host for link in links.values()]
        self._pcs = {peer: number for number, peer in enumerate(links) if self._hosts[number].kind != "server"}
        self._broken_from: dict[int, int] = {}
        self.faulty_pcs = sum(bool(host.fault) for host in self._hosts)
        self.broken: dict[int, Case] = {}
        self.honest_named: dict[int, Case] = {}
        self.tokens = self.credit = self.unearned_credit = self.checked_credit = self.spot_check_tokens = 0

    def broke(self, host: int, round_number: int) -> None:
        """Notes a broken update. The PC earns nothing from that round on."""
        self._broken_from.setdefault(host, round_number)
        self.broken.setdefault(host, Case(host=host, fault=self._hosts[host].fault, broken_s=round(monotonic_s())))

    def heard(self, event: events.AnyEvent) -> None:
        if isinstance(event, _BLAMING) or (isinstance(event, events.AuditVerdict) and not event.has_passed):
            text = f"{type(event).__name__}: {event.peer}"
        elif isinstance(event, events.Note) and _BLAME.search(event.text) and _PARDON not in event.text:
            text = event.text
        else:
            return
        for host in (host for peer, host in self._pcs.items() if peer[-_ID_END:] in text):
            case = self.broken.get(host) or self.honest_named.setdefault(host, Case(host=host))
            case.messages += 1
            if case.named_s is None:
                case.named_s, case.text = round(monotonic_s()), text

    def saw(self, decided: Decided) -> None:
        """Adds a record's credit, as the run's public page gives it."""
        found = self._page._round(decided, wire.decode(decided.record, Record))  # pyright: ignore[reportPrivateUsage]
        self.tokens += found.tokens
        for share in found.shares:
            self.credit += share.tokens
            self.checked_credit += share.tokens * (share.standing is Standing.CHECKED)
            if found.number >= self._broken_from.get(self._pcs[share.peer], wire.MAX_ROUND):
                self.unearned_credit += share.tokens
