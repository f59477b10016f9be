"""`tapestry run trust`: a member admits a volunteer as one of its own peers, which may then vote and lead.

The command signs a passport for the country that the volunteer has stated. It needs no record, so it also works while
the run has no quorum. `swarm.node.admissions` describes how the passport reaches a volunteer that is offline.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import typer

from peers.cli.output import JsonFlag, print_message
from peers.cli.run.access import InviteArgument, KeyOption, find_access, split_last_argument
from peers.cli.run.enacting import open_steering
from peers.cli.run.peer_names import Purpose, resolve_peer
from peers.cli.run.visit import Outcome, Visit, YesFlag, check_member, should_ask, visit_run
from peers.terminal.figures import format_count
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.countries import code_of, format_country
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import CharterError, NetworkError, PassportError, UsageError
from swarm.identity.peer_id import PeerId, parse_peer_id
from swarm.text.display_names import SHORT_ID_LENGTH, normalise_name
from swarm.text.escaping import printable

_MAX_KEEPERS = 4
"""How many admitted peers are asked to keep the passport."""
_NOBODY_ADMITTED = "Nobody was admitted"
# A stranger could search for a key whose id ends in a few chosen letters, so demand all that the page shows.
_ADMITTING = Purpose(min_id_letters=SHORT_ID_LENGTH, absent_remedy="give its whole id", nothing_done=_NOBODY_ADMITTED)


@dataclass(frozen=True, kw_only=True)
class _Candidate:
    """The peer that the user has named."""

    peer: PeerId
    name: str
    country: str
    member: str
    """The member whose passport it has shown last."""

    def describe(self) -> str:
        name = f"named {self.name!r}" if self.name else "without a name"
        return f"{self.peer}, {name}, in {format_country(self.country)}"


def trust(
    invite: InviteArgument = None,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="NAME", description="Its name on the page, its peer id, or the id's last eight letters."
        ),
    ] = None,
    identity: KeyOption = None,
    jurisdiction: Annotated[
        str | None,
        typer.Option(metavar="COUNTRY", description="The country that it states, if it has not taken part yet."),
    ] = None,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Admit a volunteer as one of your own peers, so that it may vote and lead. It has nothing to type.

    Anybody can choose any name, so compare the peer id with its owner. `tapestry run ban` ends the trust.
    """
    invite, name = split_last_argument(invite, name, "NAME")
    invite, identity = find_access(invite, identity, check_member)
    if should_ask(yes=yes):
        candidate = visit_run(invite, identity, check_member, partial(_look_up, name, jurisdiction))
        print_message(printable(f"this is {candidate.describe()}"))
        typer.confirm("as a voter, it could stop or fork the run. Is this the peer you trust?", abort=True, err=True)
        name = candidate.peer  # The name could pass to another peer before the next visit.
    visit_run(invite, identity, check_member, partial(trust_peer, name, jurisdiction)).show(as_json=as_json)


async def _look_up(typed: str, jurisdiction: str | None, visit: Visit) -> _Candidate:
    candidate, _ = await _find_candidate(typed, jurisdiction, visit)
    return candidate


async def trust_peer(typed: str, jurisdiction: str | None, visit: Visit) -> Outcome:
    """Sign a passport for the volunteer with this name or id, and deliver it.

    Raises:
        UsageError: The peer is unknown or ambiguous.
        PassportError: It is banned.
        NetworkError: Neither it nor any admitted peer has taken the passport.
    """
    candidate, rules = await _find_candidate(typed, jurisdiction, visit)
    peer = candidate.peer
    passport = _sign_passport(candidate, rules, visit)
    outcome = Outcome(
        {"run_id": rules.run_id, "peer_id": peer, "name": candidate.name, "jurisdiction": candidate.country}
    )
    if candidate.member != OPEN_MEMBER:
        text = f"{candidate.describe()}, is a peer of {candidate.member} already"
        outcome.add(text, member=candidate.member, delivered=True, kept_by=[])
        return outcome

    # Servers come first, because they are always on.
    keepers = list(dict.fromkeys((*visit.servers, *visit.dialable_admitted_peers)))[:_MAX_KEEPERS]
    is_online = peer in visit.entrance.announcements
    takers = await _give_passport(visit, passport, [peer, *keepers] if is_online else keepers)
    if not takers:
        raise NetworkError(
            "neither the volunteer nor an admitted peer has taken the passport: try again while the server or the "
            f"volunteer is online, with release 0.11 or later. {_NOBODY_ADMITTED}"
        )

    kept_by = [taker for taker in takers if taker != peer]
    member = passport.payload.member
    outcome.add(f"admitted {candidate.describe()}, as a peer of {member}", member=member, kept_by=kept_by)
    if peer in takers:
        outcome.add("it has its passport, and can be chosen as a voter from its next round on", delivered=True)
    else:
        holders = format_count(len(kept_by), "admitted peer")
        outcome.add(
            f"it gets its passport from {holders} once it is online with release 0.11 or later", delivered=False
        )
    return outcome


async def _find_candidate(typed: str, jurisdiction: str | None, visit: Visit) -> tuple[_Candidate, Rules]:
    """Return the peer that the user means, and the run's newest rules."""
    steering = await open_steering(visit)
    rules = steering.rules
    if not rules.charter.admits_volunteers:
        raise CharterError("this run has no volunteers: `tapestry join` shows a machine the line that admits it")

    member_by_peer = await steering.peers()
    profiles, has_all_names = await steering.profiles()
    names = {peer: profile.name for peer, profile in profiles.items()}
    peer = _resolve(normalise_name(typed), member_by_peer, names, has_all_names=has_all_names)

    stated_country = profiles[peer].country if peer in profiles else None
    announcement = visit.entrance.announcements.get(peer)
    if announcement is not None:
        stated_country = passports.decode(announcement.passport).payload.jurisdiction
    candidate = _Candidate(
        peer=peer,
        name=names.get(peer, ""),
        country=_choose_country(stated_country, jurisdiction, rules),
        member=member_by_peer.get(peer, OPEN_MEMBER),
    )
    return candidate, rules


def _resolve(
    text: str, member_by_peer: Mapping[PeerId, str], names: Mapping[PeerId, str], *, has_all_names: bool
) -> PeerId:
    """Return the peer that a text names. A whole id may be that of a peer which has not taken part yet."""
    try:
        return parse_peer_id(text)
    except ValueError:
        return resolve_peer(text, member_by_peer, names, _ADMITTING, has_all_names=has_all_names)


def _choose_country(stated: str | None, typed: str | None, rules: Rules) -> str:
    """Return the country for the passport. A volunteer takes a passport only for the country that it states."""
    code = None if typed is None else code_of(typed, "--jurisdiction", rules.charter.jurisdictions)
    if stated is None:
        if code is None:
            raise UsageError(
                "that peer is offline, and the run does not know its country: check the id, and give --jurisdiction "
                f"with the country that it will state. {_NOBODY_ADMITTED}"
            )
        return code
    if code not in (None, stated):
        raise UsageError(f"that peer states {format_country(stated)}: leave out --jurisdiction. {_NOBODY_ADMITTED}")
    return stated


def _sign_passport(candidate: _Candidate, rules: Rules, visit: Visit) -> SignedPassport:
    """Return a passport that lasts as long as the run, or raise `PassportError` if the run would refuse its peer."""
    peer = candidate.peer
    now_s = visit.wall_clock()
    signed = rules.issue_passport(visit.key, peer, candidate.country, passports.RUN_END, now_s)
    if rules.revoked.has_key(peer) or not isinstance(rules.admit(signed, peer, now_s), Admitted):
        raise PassportError(f"{peer} is banned, and a ban is for good. {_NOBODY_ADMITTED}")
    if visit.entrance.run.genesis_members.get(peer) == OPEN_MEMBER:
        raise PassportError(f"the charter names {peer} as a volunteer, so it needs a new key. {_NOBODY_ADMITTED}")
    return signed


async def _give_passport(visit: Visit, passport: SignedPassport, peers: list[PeerId]) -> list[PeerId]:
    """Send a passport to peers, and return those that have taken it."""
    from swarm.net import wire

    visit.report("handing the passport over")
    entrance = visit.entrance
    await entrance.dial(peers)
    request = wire.GivePassport(passports.encode(passport))
    answers = await asyncio.gather(*(entrance.ask(peer, request, wire.PassportTaken) for peer in peers))
    return [peer for peer, answer in zip(peers, answers, strict=True) if answer is not None and answer.waits]
