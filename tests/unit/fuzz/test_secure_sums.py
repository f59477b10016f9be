"""Arbitrary messages about a secure sum in groups, from a peer of the roster: each is applied or refused cleanly.

The *list* says who is in a group's sum. Owners send reports to a coordinator, which makes the list. Contributors sign
it, and then reveal their self-masks, together with the seeds that they share with the peers that are missing from it.
"""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.msgpack import encode
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.chain.joins import read_join
from swarm.chain.roster import read_roster
from swarm.charter.checks import MAX_NAME_CHARACTERS
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.grouping import divide_roster
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.outboxes import Statement
from swarm.vector.masks import KEY_BYTES, SEED_BYTES
from tests.long import example_count
from tests.simulation import peer_identity
from tests.unit.chain.samples import ballot_led_by, initial_head, make_join, sign_roster
from tests.unit.reduce.secure.conspiracy import HonestPeer, make_roster, secure_run

RUN = secure_run(group_size=16)
PEERS = 5
IDENTITIES = sorted((peer_identity(number) for number in range(PEERS)), key=lambda identity: identity.peer_id)
"""The peers in the order of a roster. The first one leads, and therefore coordinates."""
BALLOT = ballot_led_by(IDENTITIES[0])
SEED = bytes(SEED_BYTES)
DEADLINE_S = 1.0

in_roster = st.integers(0, PEERS - 1)
any_index = in_roster | st.sampled_from([-1, PEERS, 2**64 - 1])
any_indices = (st.lists(in_roster, max_size=2, unique=True) | st.lists(any_index, max_size=PEERS + 1)).map(tuple)


def enter_sum(index: int) -> SecureSumDriver:
    """Return the driver of the peer with this index, in a roster of honest joins."""
    peers = [HonestPeer(RUN, number, f"m{number}", os.urandom) for number in range(PEERS)]
    roster = make_roster(BALLOT, [peer.join(BALLOT) for peer in peers])
    return next(peer for peer in peers if roster.index[peer.me] == index).enter(roster)


def draw_statement(data: st.DataObject, author: int, own_sum_id: bytes) -> Statement:
    """Draw a statement with a valid signature, which is usually about the right sum."""
    sum_id = data.draw(st.sampled_from([own_sum_id] * 7 + [b"another"]))
    missing = data.draw(any_indices)
    match data.draw(st.sampled_from(["report", "list", "signature", "self-mask"])):
        case "report":
            return wire.PartsReport(sum_id, missing, data.draw(any_indices), data.draw(st.booleans()))
        case "list":
            return wire.PeersMissing(sum_id, missing, data.draw(st.booleans()))
        case "signature":
            return wire.AllKeptIs(wire.seal(IDENTITIES[author], wire.AllKept(RUN.id, sum_id, missing)))
        case _:
            seeds = st.sampled_from([SEED, SEED, SEED, b"", SEED + b"x"])
            self_mask = wire.SelfMask(RUN.id, sum_id, SEED, tuple((index, data.draw(seeds)) for index in missing))
            return wire.SelfMaskIs(wire.seal(IDENTITIES[author], self_mask))


@settings(max_examples=example_count(180))
@given(index=st.integers(0, 1), rogue=st.integers(0, PEERS - 1), data=st.data())
def test_arbitrary_statements_of_one_peer_reveal_nothing_and_the_sum_ends(
    index: int, rogue: int, data: st.DataObject
) -> None:
    sender = PEERS - 1 if rogue == index else rogue

    async def receive_statements() -> SecureSumDriver:
        driver = enter_sum(index)
        driver.watch_for_dropouts(parts_limit_s=DEADLINE_S, answer_limit_s=DEADLINE_S, opening_limit_s=DEADLINE_S)
        for _ in range(data.draw(st.integers(1, 5))):
            with suppress(ProtocolError):
                driver.receive(sender, draw_statement(data, sender, driver.masking_groups.sum_id))
        await asyncio.sleep(100 * DEADLINE_S)
        return driver

    driver = run_virtual(receive_statements())

    assert not driver.has_revealed
    assert driver.is_over
    assert driver.missing | driver.blamed <= set(range(PEERS))


@pytest.mark.parametrize(
    "missing", [(PEERS,), (-1,), (2**64 - 1,), (2,) * (PEERS + 1)], ids=["too high", "negative", "huge", "repeated"]
)
def test_every_message_with_impossible_missing_peers_is_refused(missing: tuple[int, ...]) -> None:
    driver = enter_sum(index=1)
    sum_id = driver.masking_groups.sum_id
    self_mask = wire.SelfMask(RUN.id, sum_id, SEED, tuple((index, SEED) for index in missing))
    statements = [
        wire.PartsReport(sum_id, missing, (), has_all_parts=True),
        wire.PartsReport(sum_id, (), missing, has_all_parts=True),
        wire.PeersMissing(sum_id, missing, is_final=True),
        wire.AllKeptIs(wire.seal(IDENTITIES[0], wire.AllKept(RUN.id, sum_id, missing))),
        wire.SelfMaskIs(wire.seal(IDENTITIES[0], self_mask)),
    ]

    for statement in statements:
        with pytest.raises(ProtocolError, match=r"another (masking )?group"):
            driver.receive(0, statement)
    assert not driver.is_over


def test_padded_self_mask_is_refused() -> None:
    """An owner that kept it might be unable to show the self-masks to the voters."""
    driver = enter_sum(index=1)
    payload = wire.encode(wire.SelfMask(RUN.id, driver.masking_groups.sum_id, SEED))
    # A msgpack map may repeat a key. Its first byte holds the number of entries.
    padded = bytes([payload[0] + 4]) + payload[1:] + 4 * (encode("seed") + encode(SEED))
    signed = wire.Sealed(IDENTITIES[0].peer_id, padded, IDENTITIES[0].sign("SelfMask", padded))

    with pytest.raises(ProtocolError, match="more than 256 bytes"):
        driver.receive(0, wire.SelfMaskIs(signed))


# --- the member that a join asks to leave out -------------------------------------------------------------------------


def sign_joins(leave_outs: Sequence[str], *, group_size: int = 16) -> list[wire.Sealed]:
    """Return a join of a different member for each request."""
    run = secure_run(group_size)
    head = initial_head(run)
    signed_joins: list[wire.Sealed] = []
    for number, leave_out in enumerate(leave_outs):
        join = make_join(run, head, IDENTITIES[number], BALLOT, member=number)
        signed_joins.append(
            wire.seal(IDENTITIES[number], replace(join, mask_key=b"k" * KEY_BYTES, leave_out=leave_out))
        )
    return signed_joins


any_request = st.sampled_from(["", "m0", "m1", "open"]) | st.text(max_size=MAX_NAME_CHARACTERS)


@settings(max_examples=example_count(60))
@given(leave_outs=st.lists(any_request, min_size=3, max_size=PEERS))
def test_arbitrary_requests_leave_out_one_member_at_most_and_keep_three(leave_outs: list[str]) -> None:
    head = initial_head(RUN)
    signed_roster = sign_roster(RUN, sign_joins(leave_outs), IDENTITIES[0], BALLOT, head)

    grouping = divide_roster(RUN, read_roster(signed_roster, RUN, head.state_digest))

    assert len(grouping.contributors) >= max(3, len(leave_outs) - 1)


@pytest.mark.parametrize(
    ("leave_out", "group_size"), [("m" * (MAX_NAME_CHARACTERS + 1), 16), ("m1", 0)], ids=["too long", "without groups"]
)
def test_impossible_request_to_leave_out_is_refused(leave_out: str, group_size: int) -> None:
    (signed_join,) = sign_joins([leave_out], group_size=group_size)

    with pytest.raises(ProtocolError, match="impossible member"):
        read_join(signed_join, secure_run(group_size))
