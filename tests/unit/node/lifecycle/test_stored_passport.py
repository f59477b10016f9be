"""Tests which passport a volunteer starts with once `tapestry run trust` has left one in its state folder."""

from pathlib import Path

import pytest

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.epochs import apply_document
from swarm.charter.passport import SignedPassport
from swarm.charter.rules import MAX_UNIX_S, OPEN_MEMBER
from swarm.errors import PassportError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import Credentials
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from tests.governing import change_charter, make_revocation
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RUN = Run(change_charter(with_timed_rounds(legacy_charter(1)), run={"expires": MAX_UNIX_S}))
FOUNDER = MEMBER_KEYS[0]
VOLUNTEER = peer_identity(1)
TRUSTED = passports.issue(FOUNDER, RUN.charter, VOLUNTEER.peer_id, "DE", passports.RUN_END, CREATED_S)
EXPIRED = passports.issue(FOUNDER, RUN.charter, VOLUNTEER.peer_id, "DE", CREATED_S + 1, CREATED_S)


def passport_at_start(state: Path, stored: bytes, country: str = "DE", run: Run = RUN) -> SignedPassport:
    (state / PASSPORT_NAME).write_bytes(stored)
    config = NodeConfig(join=(), state=str(state), jurisdiction=country, has_trainer=False)
    return Credentials(config, state, VOLUNTEER, print).passport(run)


def test_a_trusted_volunteer_starts_with_the_founders_passport(tmp_path: Path) -> None:
    assert passport_at_start(tmp_path, passports.encode(TRUSTED)) == TRUSTED


@pytest.mark.parametrize(
    ("stored", "country"),
    [(b"damaged", "DE"), (passports.encode(EXPIRED), "DE"), (passports.encode(TRUSTED), "JP")],
    ids=["damaged", "expired", "moved abroad"],
)
def test_without_a_usable_passport_it_is_a_volunteer_again(tmp_path: Path, stored: bytes, country: str) -> None:
    assert passport_at_start(tmp_path, stored, country).payload.member == OPEN_MEMBER


def test_a_banned_peer_does_not_come_back_as_a_volunteer(tmp_path: Path) -> None:
    ban = make_revocation(RUN.id, FOUNDER.peer_id, [FOUNDER], peer=VOLUNTEER.peer_id)

    with pytest.raises(PassportError, match="banned"):
        passport_at_start(tmp_path, passports.encode(TRUSTED), run=RUN.under(apply_document(RUN.rules, ban)))
