"""Notices prove a finish only under an amendment that ends the run, and only from more members than may be faulty."""

from dataclasses import replace as replace_fields
from pathlib import Path

from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter import passport as passports
from swarm.charter.epochs import Rules
from swarm.charter.rules import OPEN_MEMBER
from swarm.net import wire
from swarm.node.finish_notices import Finish, FinishNotices
from swarm.node.finish_watch import is_confirmed
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RUN = Run(legacy_charter(4))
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


def stated_by(*members: int, last_round: int = 9, term: int = 0) -> Finish:
    names = tuple(sorted(NAMES[member] for member in members))
    return Finish(last_round, term, names, frozenset(peer_identity(member).peer_id for member in members))


def finish_of(signed: list[wire.Sealed], under: Rules) -> Finish | None:
    notices = FinishNotices()
    notices.add(signed, under)
    return notices.finish(under)


def test_notices_survive_a_restart_but_not_a_cancelled_finish(tmp_path: Path) -> None:
    FinishNotices(tmp_path).add([notice(0), notice(1)], rules())

    reopened = FinishNotices(tmp_path)

    assert reopened.finish(rules()) == stated_by(0, 1)
    assert reopened.finish(rules(final_rounds=0)) is None


def test_one_member_cannot_end_a_run_that_tolerates_a_fault() -> None:
    from_one_member = [notice(0), notice(0, peer=7)]

    assert finish_of(from_one_member, rules(faults=1)) is None
    assert finish_of([*from_one_member, notice(1, last_round=8)], rules(faults=1)) is None
    assert finish_of([notice(0), notice(1)], rules(faults=1)) == stated_by(0, 1)


def test_finish_after_a_rollback_replaces_the_earlier_one() -> None:
    signed = [notice(0), notice(1), notice(0, last_round=7, term=1), notice(0)]

    assert finish_of(signed, rules()) == stated_by(0, last_round=7, term=1)


def test_rollback_drops_the_notices_of_earlier_terms_for_good(tmp_path: Path) -> None:
    notices = FinishNotices(tmp_path)
    notices.add([notice(0), notice(1, last_round=7, term=1)], rules())

    notices.drop_before(1, rules())
    assert notices.finish(rules()) == stated_by(1, last_round=7, term=1)
    notices.drop_before(2, rules())
    assert FinishNotices(tmp_path).finish(rules()) is None


def test_notices_that_a_server_could_make_up_do_not_count() -> None:
    genuine = notice(0)
    server = peer_identity(50)
    with_borrowed_passport = wire.seal(server, wire.unseal(genuine, wire.FinishNotice))
    with_other_round = replace(genuine, payload=notice(0, last_round=5).payload)
    without_passport = wire.seal(server, wire.FinishNotice(RUN.id, 9, 0, b""))

    assert finish_of([with_borrowed_passport, with_other_round, without_passport], rules()) is None


def test_one_members_notices_do_not_hide_those_of_the_others() -> None:
    notices = FinishNotices()
    flood = [notice(2, peer=100 + number, term=5) for number in range(wire.MAX_FINISH_NOTICES)]

    notices.add([*flood, notice(0), notice(1)], rules())

    assert len(notices.signed) == wire.MAX_FINISH_NOTICES
    assert stated_by(0, 1) in notices.finishes(rules())


def test_finish_is_confirmed_by_two_members_or_a_quorum_but_not_by_other_volunteers() -> None:
    peers = [peer_identity(number).peer_id for number in range(6)]
    voter_set = VoterSet(frozenset(peers[:3]), frozenset())

    assert not is_confirmed(stated_by(0), voter_set, {})
    assert not is_confirmed(Finish(9, 0, (NAMES[0], OPEN_MEMBER), frozenset({peers[0], *peers[3:]})), voter_set, {})
    assert is_confirmed(stated_by(4, 5), voter_set, {})
    assert is_confirmed(Finish(9, 0, (OPEN_MEMBER,), frozenset(peers[:2])), voter_set, {})


def test_witness_confirms_a_finish_only_if_it_has_the_last_round() -> None:
    first, second, witness = (peer_identity(number).peer_id for number in range(3))
    voter_set = VoterSet(frozenset({first, second}), frozenset({witness}))

    assert not is_confirmed(stated_by(0), voter_set, {witness: wire.Status(8, b"", 0, "bootstrap")})
    assert is_confirmed(stated_by(0), voter_set, {witness: wire.Status(9, b"", 0, "bootstrap")})


def test_damaged_file_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / "finish-notices").write_bytes(b"\xc1damaged")

    assert FinishNotices(tmp_path).signed == ()
