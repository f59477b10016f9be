"""The rules of invitations, for a draft and for a running run alike. Pure.

An invitation's secret stands for a key, its ticket. The invited member answers with the public ids of its own keys, and
signs them with the ticket. The first answer uses the invitation up. That only keeps strangers out: members rely on the
fingerprints that they compare.
"""

import hashlib

from msgspec.structs import replace

from swarm.charter import proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.checks import check_peer_id, fold_name
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Member, Region
from swarm.errors import CharterError, ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, verify
from swarm.net import wire

VALID_DAYS = 14
VALID_S = VALID_DAYS * 86_400
"""Of invitations and of proposals."""
FINGERPRINT_DIGITS = 40
"""160 bits, since whoever makes two charters may search for a pair with one fingerprint."""
UNKNOWN = wire.Refusal("unknown_invitation", "this invitation has expired or was replaced")
USED = wire.Refusal("used_invitation", "this invitation has been used with another key")
DECLINED = wire.Refusal("declined_invitation", "you have declined this invitation")
_DOMAIN = "invitation"


def ticket_of(secret: bytes) -> Identity:
    return Identity.from_seed(hashlib.sha256(_DOMAIN.encode() + secret).digest())


def reply_to(secret: bytes, member: Identity, peer: PeerId, *, declines: bool = False) -> wire.Sealed:
    ticket = ticket_of(secret)
    return wire.seal(member, wire.Reply(ticket.peer_id, ticket.sign(_DOMAIN, member.peer_id.encode()), peer, declines))


def read_reply(sealed: wire.Sealed) -> wire.Reply:
    """Raises ProtocolError unless the author holds both its member key and the invitation."""
    reply = wire.unseal(sealed, wire.Reply)
    try:
        check_peer_id("the peer", reply.peer)
    except CharterError as error:
        raise ProtocolError(str(error)) from None
    if reply.peer == sealed.author or not verify(reply.ticket, reply.proof, _DOMAIN, sealed.author.encode()):
        raise ProtocolError("a reply that does not belong to its invitation")
    return reply


def fingerprint(digest: str) -> str:
    """The beginning of a hex digest, in groups that people can read aloud."""
    return "-".join(digest[at : at + 4] for at in range(0, FINGERPRINT_DIGITS, 4))


def digests_of(rules: Rules) -> list[str]:
    """Of these rules and of all earlier epochs. Members who were compared at one of them have signed the later ones."""
    return [rules.digest, *(digests_of(rules.before) if rules.before else ())]


def key_fingerprint(key: PeerId) -> str:
    return fingerprint(hashlib.sha256(key.encode()).hexdigest())


def admission_amendment(rules: Rules, name: str, country: str, key: PeerId) -> SignedAmendment:
    """The amendment that adds a member. Every signer computes the same one. Raises CharterError."""
    charter, voters = rules.charter, rules.voters
    if any(fold_name(each.name) == fold_name(name) and each.key in voters for each in charter.members):
        raise CharterError(f"{name} is a member already")
    others = (
        each for each in charter.members if fold_name(each.name) != fold_name(name)
    )  # one that has left may return
    region = () if charter.region_of(country) else (Region(name=country.lower(), jurisdictions=(country,)),)
    amended = replace(charter, members=(*others, Member(name=name, key=key)), regions=charter.regions + region)
    return proposal.next_epoch(rules, amended, f"{name} in {country} becomes a member")
