"""The derivation of mask keys is part of the protocol: masks cancel only if all releases derive the same keys."""

from swarm.vector.masks import chunk_key, group_id

# Both values were computed by release 0.10.
GROUP = bytes.fromhex("d603811aa4c9c09e62b0cf601e387ccd03b65e344f0fdcf5751d5b0219cc2d31")
CHUNK_KEY = bytes.fromhex("f91287029b5d07787580456e4ad704d2bb6f0692772b5ac26c5f8c76e12f40dc")


def test_group_id_is_that_of_earlier_releases() -> None:
    assert group_id("run", round_number=7, roster_digest=b"roster", ranges=b"ranges") == GROUP


def test_chunk_key_is_that_of_earlier_releases() -> None:
    assert chunk_key(secret=bytes(32), group=GROUP, purpose="pair", chunk=3) == CHUNK_KEY
