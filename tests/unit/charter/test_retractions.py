"""The indexes that `Retractions.plus` extends agree with the entries, in whatever order those are added."""

import hashlib
import random
from functools import reduce

import pytest

from swarm.charter.revocation import LEAVES, NO_RETRACTIONS, Revocation, revocation_digest
from swarm.identity.peer_id import PeerId

KEYS = [PeerId(f"key{number}") for number in range(6)]
PEERS = [PeerId(f"peer{number}") for number in range(3)]


def draw_revocation(rng: random.Random) -> Revocation:
    key = rng.choice(KEYS)
    if rng.random() < 0.3:
        return Revocation(run_id="run", key=key, reason=rng.choice([LEAVES, "expelled"]))
    return Revocation(run_id="run", key=key, peer=rng.choice(PEERS), reason="banned", ends_with_key=rng.random() < 0.5)


@pytest.mark.parametrize("seed", range(10))
def test_the_digest_and_the_scopes_follow_from_the_entries(seed: int) -> None:
    rng = random.Random(seed)
    entries = [draw_revocation(rng) for _ in range(12)]

    revoked = reduce(lambda revoked, entry: revoked.plus(entry), entries, NO_RETRACTIONS)

    digests = sorted(map(revocation_digest, set(entries)))
    assert revoked.digest == hashlib.sha256("".join(digests).encode()).digest()
    final_entries = {entry for entry in entries if entry.is_final}
    for retractions, expected in ((revoked, set(entries)), (revoked.final, final_entries)):
        assert retractions.entries == expected
        assert set(filter(retractions.has_key, KEYS)) == {entry.key for entry in expected if not entry.peer}
        banned = {(key, peer) for key in KEYS for peer in PEERS if retractions.has_peer(key, peer)}
        assert banned == {(entry.key, entry.peer) for entry in expected if entry.peer}
