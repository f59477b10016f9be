"""Defines how an invited member proves its invitation, both before a run has begun and while it is running.

An invitation's secret is the seed of a key, called its *ticket*. The invited member replies with the public ids of its
own keys, and signs its member key with the ticket. The first reply uses the invitation up. That only keeps strangers
out, so members also compare fingerprints with each other. All functions are pure.
"""

import hashlib

from msgspec.structs import replace

from swarm.charter import proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.checks import check_peer_id, fold_name
from swarm.charter.epochs import Rules
from swarm.charter.key_advice import lost_key_advice
from swarm.charter.key_change import has_signed_recovery_key, sign_recovery_key
from swarm.charter.manifest import Member, Region
from swarm.charter.needs import replaces_keys
from swarm.errors import CharterError, ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, verify
from swarm.net import wire

VALID_DAYS = 14
VALID_S = VALID_DAYS * 86_400
"""How long invitations and proposals stay valid."""
FINGERPRINT_DIGITS = 40
"""A fingerprint has 160 bits, because whoever writes two charters could search for a pair that shares a shorter one."""
UNKNOWN = wire.Refusal("unknown_invitation", "this invitation has expired or was replaced")
USED = wire.Refusal("used_invitation", "this invitation has been used with another key")
DECLINED = wire.Refusal("declined_invitation", "you have declined this invitation")
NOT_BEGUN = wire.Refusal("draft", "the run begins when all invited members have signed its charter")
NOT_BEGUN_WITH_RECOVERY_KEYS = wire.Refusal("draft_with_recovery_keys", NOT_BEGUN.reason)
"""A draft's node answers other requests with one of these two. The second asks members to name a recovery key, which
the node of an earlier release could not read."""
_DOMAIN = "invitation"


def ticket_of(secret: bytes) -> Identity:
    """Derive the ticket from an invitation's secret."""
    return Identity.from_seed(hashlib.sha256(_DOMAIN.encode() + secret).digest())


def reply_to(
    secret: bytes, member: Identity, peer: PeerId, *, declines: bool = False, recovery_key: PeerId | None = None
) -> wire.Sealed:
    """Return a member's signed reply to an invitation, which names the peer that it will run."""
    ticket = ticket_of(secret)
    proof = ticket.sign(_DOMAIN, member.peer_id.encode())
    reply = wire.Reply(ticket.peer_id, proof, peer, declines)
    if recovery_key:
        reply = replace(reply, recovery_key=recovery_key, recovery_signature=sign_recovery_key(member, recovery_key))
    return wire.seal(member, reply)


def read_reply(sealed: wire.Sealed) -> wire.Reply:
    """Verify a reply. Raises ProtocolError unless its author holds both its member key and the invitation."""
    reply = wire.unseal(sealed, wire.Reply)
    try:
        check_peer_id("the peer", reply.peer)
        if reply.recovery_key or reply.recovery_signature:
            check_peer_id("the recovery key", reply.recovery_key)
    except CharterError as error:
        raise ProtocolError(str(error)) from None
    if reply.peer == sealed.author or not verify(reply.ticket, reply.proof, _DOMAIN, sealed.author.encode()):
        raise ProtocolError("a reply that does not belong to its invitation")

    if reply.recovery_key:
        is_signed = has_signed_recovery_key([sealed.author], reply.recovery_key, reply.recovery_signature)
        if not is_signed or reply.recovery_key in (sealed.author, reply.peer):
            raise ProtocolError("a reply whose recovery key is unsigned, or is one of its other keys")
    return reply


def fingerprint(digest: str) -> str:
    """Return the beginning of a hex digest, in groups that people can read aloud."""
    return "-".join(digest[start : start + 4] for start in range(0, FINGERPRINT_DIGITS, 4))


def digests_of(rules: Rules) -> list[str]:
    """Return the digests of these rules and of all their earlier versions (epochs), newest first.

    A member that has checked any one of them with the others can trust the rest, because each later version is signed
    by the members of the one before.
    """
    earlier = digests_of(rules.previous) if rules.previous else []
    return [rules.digest, *earlier]


def key_fingerprint(key: PeerId) -> str:
    """Return the fingerprint of a member's public key."""
    return fingerprint(hashlib.sha256(key.encode()).hexdigest())


def admission_amendment(
    rules: Rules, name: str, country: str, key: PeerId, reply: wire.Reply | None = None
) -> SignedAmendment:
    """Return the unsigned amendment that adds a member. Every signer computes the same one. Raises CharterError.

    Args:
        reply: The member's reply to its invitation, which may name a recovery key.
    """
    charter = rules.charter
    # A member that has left keeps its entry, which is replaced if it returns.
    others: list[Member] = []
    for member in charter.members:
        if fold_name(member.name) != fold_name(name):
            others.append(member)
        elif member in rules.active_members:
            raise CharterError(f"{name} is a member already. {lost_key_advice(rules.revoked.history_of(member))}")

    newcomer = Member(name=name, key=key)
    if reply is not None and replaces_keys(charter):
        newcomer = replace(newcomer, recovery_key=reply.recovery_key, recovery_signature=reply.recovery_signature)

    regions = charter.regions
    if not charter.region_of(country):
        regions += (Region(name=country.lower(), jurisdictions=(country,)),)
    amended = replace(charter, members=(*others, newcomer), regions=regions)
    return proposal.next_epoch(rules, amended, f"{name} in {country} becomes a member")
