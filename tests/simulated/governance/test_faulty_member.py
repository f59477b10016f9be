"""Tests what one member can do with well-formed governance documents. No peer's code is altered."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

import pytest
from msgspec.structs import replace

from swarm.charter import epochs, proposal
from swarm.charter.cosigning import with_signature
from swarm.charter.key_change import KEY_CHANGE_DOMAIN, SignedKeyChange, key_change_bytes
from swarm.charter.revocation import REVOCATION_DOMAIN, Revocation, SignedRevocation, revocation_bytes
from swarm.identity.key import Identity
from swarm.net import wire
from tests.charters import recovery_key
from tests.simulated.consortium import Consortium, Decisions, start_consortium
from tests.simulated.steering import FOUNDER, fetch_run, make_caller
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context, wait_until
from tests.simulation import peer_identity

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

QUOTA = 4
"""How many bans a member may sign alone here. The real number only takes longer to reach."""
FAULTY = 3
NEW_KEY = peer_identity(600)


async def push(run: Consortium, recipients: Iterable[int], documents: Iterable[bytes]) -> None:
    """Send documents from the faulty member's peer."""
    recipient_ids = [id_of(number) for number in recipients]
    await round_context(run, FAULTY).peer.push(recipient_ids, wire.PushDocuments(tuple(documents)))


def ban_own_peer(run: Consortium, key: Identity, peer: int) -> bytes:
    ban = Revocation(run_id=run.run_info.id, key=key.peer_id, peer=id_of(peer), reason="gone", ends_with_key=True)
    signatures = with_signature((), key, REVOCATION_DOMAIN, revocation_bytes(ban))
    return epochs.encode(SignedRevocation(revocation=ban, signatures=signatures))


def change_own_key(run: Consortium) -> SignedKeyChange:
    history = run.rules.history_with(run.keys[FAULTY].peer_id)
    return proposal.new_key_change(run.rules, history, recovery_key(FAULTY), key=NEW_KEY, peers=[id_of(FAULTY)], term=0)


@pytest.mark.parametrize("bans", [0, QUOTA + 1])
@in_virtual_time
async def test_three_honest_members_continue_whatever_documents_the_fourth_has_sent(
    bans: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only peer 0 gets the old key's bans. They use up the quota, so it refuses the one ban that the others apply."""
    monkeypatch.setattr("swarm.charter.epochs.MAX_OWN_REVOCATIONS", QUOTA)
    run = await start_consortium(4)
    old_bans = [ban_own_peer(run, run.keys[FAULTY], 2000 + index) for index in range(bans)]
    key_change = epochs.encode(change_own_key(run))
    new_ban = ban_own_peer(run, NEW_KEY, 1999)

    await asyncio.gather(push(run, [0], [*old_bans, key_change]), push(run, [1, 2], [key_change, new_ban]))
    await asyncio.sleep(0.5)
    run.kill(FAULTY)
    round_before = run.committed(0)
    with suppress(TimeoutError):
        await run.train(3, within_s=160)

    assert run.committed(0) >= round_before + 3, "the run has stopped"


@in_virtual_time
async def test_member_cannot_undo_the_key_change_of_another() -> None:
    """The faulty member lists the other's new key among its own former keys."""
    run = await start_consortium(4)
    await run.rekey(1)
    await run.train()
    victims_key = run.keys[1].peer_id
    change = replace(change_own_key(run).change, former_keys=(victims_key,))
    signatures = ()
    for key in (recovery_key(FAULTY), NEW_KEY):
        signatures = with_signature(signatures, key, KEY_CHANGE_DOMAIN, key_change_bytes(change))

    await push(run, range(3), [epochs.encode(SignedKeyChange(change=change, signatures=signatures))])
    run.keys[FAULTY] = NEW_KEY
    await run.train()
    assert Decisions.of(run.rules).member_keys["b"] == victims_key

    for_commands = await fetch_run(run, make_caller(run, FOUNDER))
    await run.roll_back(0, signers=[0, 2, 3])
    await run.train()
    assert Decisions.of(for_commands.rules).member_keys["b"] == victims_key, "the old key is back for commands"
    assert Decisions.of(run.rules).member_keys["b"] == victims_key, "the old key is back on record"


@in_virtual_time
async def test_proposal_that_lacked_signatures_does_not_pass_during_a_rollback() -> None:
    """Three of six members sign an expulsion, which needs five. In the restored round, three of four were enough."""
    honest = [0, 1, 2, 4, 5]
    run = await start_consortium(4)
    await run.admit(4, signers=[0, 1, 3])
    await run.admit(5, signers=[0, 1, 3, 4])
    await run.train()
    expulsion = run.expulsion(2, proposer=FAULTY)
    for member in (FAULTY, 0, 1):
        expulsion = proposal.add_signature(expulsion, run.rules, run.keys[member])
    await push(run, honest, [proposal.encode(expulsion)])
    await run.train()
    decided = Decisions.of(run.rules)
    assert proposal.count_signatures(expulsion, run.rules) == (3, 5)
    assert "c" in decided.member_keys

    rollback = asyncio.create_task(run.roll_back(0, signers=[2, 1, 0]))
    await wait_until(lambda: run.committed(FAULTY) == 0)
    for _ in range(3):
        await push(run, honest, [proposal.encode(expulsion)])
        await asyncio.sleep(0.5)
    await rollback
    await run.train()

    assert Decisions.of(run.rules) == decided, "the rollback changed the rules"
