"""Finds out whose machine each recipient in a ledger is, and in which country, from the documents beside the ledger.

A member and a country are named only if a passport says so whose signature is valid, whether or not it has expired or
was revoked since. Passports are found in the commit records, in the remembered addresses, and among those that callers
have shown. Each is verified by itself, so even the records of a history that was rolled back are of use.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from peers.tools.lineage.history import read_run
from swarm.chain.compact_entries import unpack_entries
from swarm.chain.records import value_in
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.epochs import Rules
from swarm.charter.passport import Passport
from swarm.charter.revocation import Revocation
from swarm.charter.rules import OPEN_MEMBER, UNNAMED_JURISDICTION
from swarm.errors import TapestryError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of, without_peer
from swarm.net.audited import DIRECTORY, is_service
from swarm.node.discovery.address_book import ADDRESSES_NAME, read_announcements
from swarm.node.discovery.server_book import ServerBook, read_saved_invite
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.storage.disk import read_file
from swarm.storage.documents import read_documents
from swarm.storage.passport_log import read_passports
from swarm.text.names import format_names

Role = Literal["peer", "server", "volunteer", "visitor", "observer", "directory", "service", "unknown", "hidden"]
_HOST_AND_PORT = re.compile(r"/(?:ip[46]|dns[46]?)/(?P<host>[^/]+)/tcp/(?P<port>\d+)")


@dataclass(frozen=True)
class Party:
    """What is known about the machine behind one id."""

    role: Role
    basis: str
    """Where this knowledge comes from, in words."""
    member: str = ""
    countries: tuple[str, ...] = ()
    """The codes of all countries that its passports have named. It is empty if the country is unknown."""


class Parties:
    """The machines that one state folder knows of. Documents that are missing or damaged leave them unknown."""

    def __init__(self, state: Path | None) -> None:
        """Read a state folder. An export has none."""
        self.run: Run | None = None
        self.rules: Rules | None = None
        """The run's newest rules on file."""
        self.lost_withdrawals: list[Revocation] = []
        """The members' statements that a restart has lost."""
        self.has_restarted = False
        """Whether a record on file follows a restart, such as a rollback."""
        self._passports = defaultdict[str, set[Passport]](set)
        self._revoked: set[Passport] = set()
        self._of_replaced_key: set[Passport] = set()
        """The revoked passports that a member has not kept when it replaced the key that had signed them."""
        self._trainers: set[str] = set()
        self._auxiliary: set[str] = set()
        self._compact_volunteers: set[str] = set()
        """The volunteers that a round's leader has listed without their passports."""
        self._server_addresses = defaultdict[str, list[str]](list)
        self._former_addresses = defaultdict[str, list[str]](list)
        """The addresses that each server has left."""
        if state is None:
            return

        with suppress(TapestryError):
            self.run = read_run(state, None)
        if self.run is not None:
            self._read_server_addresses(state, self.run)
            self._read_passports(state, self.run)

    def identify(self, recipient: str) -> Party:
        """Return what is known about a ledger's recipient, or about its owner."""
        if not recipient:
            return Party("hidden", "an export of the public tier does not reveal recipients")
        if recipient == DIRECTORY:
            return Party("directory", "kept by the run's servers and peers, and readable with the run's invite")
        if is_service(recipient):
            return Party("service", "named in this machine's data policy")
        if recipient in self._passports:
            return self._identify_by_passports(recipient)
        return self._identify_without_passport(PeerId(recipient))

    def _identify_by_passports(self, peer: str) -> Party:
        known = self._passports[peer]
        takes_part = peer in self._trainers or peer in self._auxiliary
        lasting = [passport for passport in known if takes_part or not _is_for_a_visit(passport)]
        countries = tuple(sorted({passport.jurisdiction for passport in lasting} - {UNNAMED_JURISDICTION}))
        member = " and ".join(sorted({passport.member for passport in known} - {OPEN_MEMBER}))

        role: Role = "peer"
        if not lasting:
            role = "visitor"
        elif not member:
            role = "volunteer"
        elif all(passport.role == "observer" for passport in lasting):
            role = "observer"
        elif peer in self._auxiliary and peer not in self._trainers:
            role = "server"

        basis = f"passport signed by {member}" if member else "its own claim, which no member has signed"
        if known <= self._of_replaced_key:
            # The key may have been stolen, so the passport does not prove that the machine was the member's.
            basis = f"passport signed with a key that {member} has since replaced, by whoever had that key"
        elif known <= self._revoked:
            basis += ", since revoked"
        return Party(role, basis, member, countries)

    def _identify_without_passport(self, peer: PeerId) -> Party:
        run = self.run
        if run is not None and run.genesis_members.get(peer):
            return Party("peer", "named in the signed charter, without a country", run.genesis_members[peer])
        if peer in self._server_addresses:
            return Party(
                "server", f"{self._describe_location(peer)}; nothing signed says who runs it, or in which country"
            )
        if run is not None and peer in (*run.charter.genesis.witnesses, *run.charter.genesis.peers):
            return Party("server", "a voter in the signed charter, which does not say who runs it, or where")
        if peer in self._compact_volunteers:
            return Party("volunteer", "listed by a round's leader, without its passport")
        return Party("unknown", "no passport of it is on file")

    def _describe_location(self, server: str) -> str:
        current = format_names(dict.fromkeys(self._server_addresses[server]), " or ")
        former = format_names(dict.fromkeys(self._former_addresses[server]), " or ")
        return f"reached at {current}, and before it moved at {former}" if former else f"reached at {current}"

    # --- reading the folder -------------------------------------------------------------------------------------------

    def _read_server_addresses(self, state: Path, run: Run) -> None:
        """Note the addresses in the invite, and those that servers have had before or after a move."""
        invite = read_saved_invite(state)
        in_invite = invite.addresses if invite is not None and invite.run_id == run.id else ()
        book = ServerBook(state)
        for text in (*in_invite, *book.all_addresses()):
            with suppress(TapestryError):
                server = peer_of(parse_join_address(text))
                is_current = text in book.current([text])
                addresses = self._server_addresses if is_current else self._former_addresses
                addresses[server].append(_format_address(text))

    def _read_passports(self, state: Path, run: Run) -> None:
        encoded = set(read_passports(state))
        with suppress(TapestryError):
            encoded.add(read_file(state / PASSPORT_NAME) or b"")
        for announcement in read_announcements(state / ADDRESSES_NAME):
            encoded.add(announcement.passport)
            self._note_participant(announcement.peer, is_auxiliary=announcement.phase == "auxiliary")
        for join, peer in self._read_joins(state, run):
            encoded.add(join.passport)
            self._note_participant(peer, is_auxiliary=join.is_auxiliary)

        self.rules = run.rules
        with suppress(TapestryError):
            documents = read_documents(run.genesis.rules, state)
            self.rules = documents.newest_after(run.rules)
            self.lost_withdrawals = [lost.withdrawal for lost in documents.lost if lost.withdrawal]
        for data in encoded:
            with suppress(TapestryError):
                self._add_if_genuine(passports.decode(data), self.rules)

    def _note_participant(self, peer: str, *, is_auxiliary: bool) -> None:
        (self._auxiliary if is_auxiliary else self._trainers).add(peer)

    def _read_joins(self, state: Path, run: Run) -> Iterator[tuple[wire.Join, str]]:
        """Yield the joins in all stored records, each with its peer, and note the volunteers without one."""
        for path in (state / "records").glob("*"):
            with suppress(TapestryError):
                roster = wire.decode(value_in(read_file(path) or b"").roster.payload, wire.Roster)
                self.has_restarted |= roster.ballot.term > 0
                self._compact_volunteers.update(entry.peer for entry in unpack_entries(roster.short_seats, run))
                for sealed in roster.joins:
                    yield wire.decode(sealed.payload, wire.Join), sealed.author

    def _add_if_genuine(self, signed: passports.SignedPassport, newest_rules: Rules) -> None:
        """Keep a passport if the right key has signed it, under the newest rules or any earlier ones."""
        passport = signed.payload
        rules: Rules | None = newest_rules
        while rules is not None:
            verdict = rules.admit(signed, passport.peer_id, passport.not_before)
            # Admission reports a revocation only after it has verified the signature.
            is_revoked = verdict == Refused(Reason.REVOKED)
            if is_revoked or isinstance(verdict, Admitted):
                self._passports[passport.peer_id].add(passport)
                if is_revoked:
                    self._revoked.add(passport)
                if is_revoked and rules.why_key_change_excludes(signed):
                    self._of_replaced_key.add(passport)
                return
            rules = rules.previous


def _format_address(text: str) -> str:
    """Write an address such as /ip4/192.0.2.1/tcp/80/p2p/ID as "192.0.2.1 (port 80)". Other forms stay as they are."""
    address = without_peer(text)
    match = _HOST_AND_PORT.fullmatch(address)
    return address if match is None else f"{match['host']} (port {match['port']})"


def _is_for_a_visit(passport: Passport) -> bool:
    """Return whether a passport is as short-lived as those of commands, whose country is only a guess."""
    return passport.expires - passport.not_before <= passports.VISIT_S + passports.CLOCK_SKEW_S + 1
