"""Notices prove a finish only under an amendment that ends the run, and only from more members than may be faulty."""

from dataclasses import replace as replace_fields
from pathlib import Path

from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.epochs import Rules
from swarm.net import wire
from swarm.node.finish_notices import Finish, FinishNotices
from tests.simulation import CREATED_S, MEMBER_KEYS, make_charter, peer_identity

RUN = Run(make_charter(4))
NAMES = [member.name for member in RUN.charter.members]


def rules(*, final_rounds: int = 2, faults: int = 0) -> Rules:
    charter = RUN.charter
    charter = replace(
        charter, run=replace(charter.run, final_rounds=final_rounds), quorum=replace(charter.quorum, faults=faults)
    )
    return replace_fields(RUN.rules, charter=charter)


def notice(member: int, *, peer: int | None = None, last_round: int = 9, term: int = 0) -> wire.Sealed:
    identity = peer_identity(member if peer is None else peer)
    passport = passports.issue(MEMBER_KEYS[member], RUN.charter, identity.peer_id, "DE", CREATED_S + 99, CREATED_S)
    return wire.seal(identity, wire.FinishNotice(RUN.id, last_round, term, passports.encode(passport)))


def finish_of(signed: list[wire.Sealed], under: Rules) -> Finish | None:
    notices = FinishNotices()
    notices.add(signed, under)
    return notices.finish(under)


def test_notices_survive_a_restart_but_not_a_cancelled_finish(tmp_path: Path) -> None:
    FinishNotices(tmp_path).add([notice(0), notice(1)], rules())

    reopened = FinishNotices(tmp_path)

    assert reopened.finish(rules()) == Finish(9, 0, tuple(sorted(NAMES[:2])))
    assert reopened.finish(rules(final_rounds=0)) is None


def test_one_member_cannot_end_a_run_that_tolerates_a_fault() -> None:
    from_one_member = [notice(0), notice(0, peer=7)]

    assert finish_of(from_one_member, rules(faults=1)) is None
    assert finish_of([*from_one_member, notice(1, last_round=8)], rules(faults=1)) is None
    assert finish_of([*from_one_member, notice(1)], rules(faults=1)) == Finish(9, 0, tuple(sorted(NAMES[:2])))


def test_finish_after_a_rollback_replaces_the_earlier_one() -> None:
    signed = [notice(0), notice(1), notice(0, last_round=7, term=1), notice(0)]

    assert finish_of(signed, rules()) == Finish(7, 1, (NAMES[0],))


def test_rollback_drops_the_notices_of_earlier_terms_for_good(tmp_path: Path) -> None:
    notices = FinishNotices(tmp_path)
    notices.add([notice(0), notice(1, last_round=7, term=1)], rules())

    notices.drop_before(1, rules())
    assert notices.finish(rules()) == Finish(7, 1, (NAMES[1],))
    notices.drop_before(2, rules())
    assert FinishNotices(tmp_path).finish(rules()) is None


def test_notices_that_a_server_could_make_up_do_not_count() -> None:
    genuine = notice(0)
    server = peer_identity(50)
    with_borrowed_passport = wire.seal(server, wire.unseal(genuine, wire.FinishNotice))
    with_other_round = replace(genuine, payload=notice(0, last_round=5).payload)
    without_passport = wire.seal(server, wire.FinishNotice(RUN.id, 9, 0, b""))

    assert finish_of([with_borrowed_passport, with_other_round, without_passport], rules()) is None


def test_damaged_file_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / "finish-notices").write_bytes(b"\xc1damaged")

    assert FinishNotices(tmp_path).signed == ()
