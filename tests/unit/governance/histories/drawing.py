"""Draws the documents that members, and thieves of their keys, write under the rules that they believe to hold."""

from dataclasses import replace
from random import Random

from tests.unit.governance.histories.model import (
    Amendment,
    Ban,
    Departure,
    Document,
    Expulsion,
    Keys,
    Member,
    OwnBan,
    State,
    Statement,
    Withdrawal,
)

PEERS = ("laptop", "server")
STAYING = ("m2", "m3")
"""These members are never removed, so that a run always has two that can certify its log."""
ACTIONS = (
    "amend",
    "schedule an amendment",
    "admit",
    "invite again",
    "expel",
    "ban",
    "ban an own peer",
    "withdraw",
    "leave",
    "return",
    "replace a key",
    "recover a key",
    "replace a stolen key",
)
_MAX_MEMBERS = 6
_KEPT_PEERS = (frozenset[str](), frozenset(PEERS[:1]), frozenset(PEERS))


def draw_document(action: str, state: State, rng: Random, round_number: int) -> Document | None:
    """Return a document for one of the `ACTIONS`, or None if the rules give no occasion for it."""
    member = rng.choice(state.members)
    keys = state.keys(member)
    any_key = rng.choice(state.key_history(member)).key  # A thief may have one that has been replaced.
    removable = rng.choice([other for other in state.members if other.name not in STAYING])
    gone = [other for other in state.members if other not in state.active]
    amendment = Amendment(state.amendment, state.members, rng.choice(["alice", "bob"]), from_round=1)
    new_key = f"newcomer of epoch {len(state.amendments) + 1}"

    match action:
        case "amend":
            return _proposal(amendment, state, rng)
        case "schedule an amendment":
            return _proposal(replace(amendment, from_round=round_number + rng.randint(1, 3)), state, rng)
        case "admit" if len(state.members) < _MAX_MEMBERS:
            newcomer = Member(f"m{len(state.members)}", f"m{len(state.members)} as {new_key}")
            return _proposal(replace(amendment, members=(*state.members, newcomer)), state, rng)
        case "invite again" if gone:
            former = rng.choice(gone)
            members = tuple(
                Member(other.name, f"{other.name} as {new_key}") if other == former else other
                for other in state.members
            )
            return _proposal(replace(amendment, members=members), state, rng)
        case "expel":
            return _proposal(Expulsion(removable), state, rng)
        case "ban":
            return _proposal(Ban(member, rng.choice(PEERS)), state, rng)
        case "ban an own peer":
            return Document(OwnBan(any_key, rng.choice(PEERS)), (any_key,))
        case "withdraw":
            return Document(Withdrawal(member.name, any_key, rng.randrange(2)), (any_key,))
        case "leave":
            leaving_key = state.keys(removable).key
            return Document(Departure(leaving_key), (leaving_key,))
        case "return" if gone:
            return _recovery(state.keys(rng.choice(gone)), rng)
        case "recover a key":
            return _recovery(keys, rng)
        case "replace a key":
            return _key_change(keys, rng)
        case "replace a stolen key":
            return _key_change(rng.choice(state.key_history(member)[-2:]), rng)
        case _:
            return None


def signed_by_all(statement: Statement, state: State) -> Document:
    return Document(statement, tuple(state.voting_keys))


def _proposal(statement: Statement, state: State, rng: Random) -> Document:
    """Return a proposal with just enough signatures, or sometimes with one too few."""
    count = state.threshold - (rng.random() < 0.2)
    return Document(statement, tuple(sorted(rng.sample(state.voting_keys, count))))


def _key_change(old: Keys, rng: Random) -> Document:
    # A key's name says how it came about, so that no two changes introduce the same key.
    variant = rng.randrange(len(_KEPT_PEERS))
    key = f"{old.key}, change {variant}"
    new = replace(old, key=key, changes_in_a_row=old.changes_in_a_row + 1, kept_peers=_KEPT_PEERS[variant])
    return Document(new, (old.key,))


def _recovery(old: Keys, rng: Random) -> Document:
    variant = rng.randrange(len(_KEPT_PEERS))
    key = f"{old.recovery_key}, use {old.recoveries + 1}, change {variant}"
    recovery_key = f"recovery of {key}" if variant == 1 else old.recovery_key
    return Document(
        Keys(old.member, key, recovery_key, old.recoveries + 1, 0, _KEPT_PEERS[variant]), (old.recovery_key,)
    )
