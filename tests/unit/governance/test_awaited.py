"""Finding the members that a run waits for, and passing that on through the state folder."""

import asyncio
from pathlib import Path

from msgspec.structs import replace

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.epochs import Rules
from swarm.charter.manifest import SecureSum
from swarm.governance.awaited import AWAITED_NAME, NOTHING_AWAITED, AwaitedReporter, find_absent_members, read_awaited
from swarm.net import wire
from swarm.telemetry.waiting import describe_awaited, describe_news
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

SECURE = legacy_charter(genesis=3, members=3, aggregation=SecureSum(block_elements=512))
WITHOUT_M2 = replace(NOTHING_AWAITED, absent=("m2",), pauses=True)


def announce(member: int, phase: str = "training") -> wire.Announcement:
    peer = peer_identity(member).peer_id
    signed = passports.issue(MEMBER_KEYS[member], SECURE, peer, "DE", CREATED_S + 1000, CREATED_S)
    return wire.Announcement("", peer, "", passports.encode(signed), (), 1, 0, 0.0, phase, CREATED_S, True, ())


def test_a_secure_run_of_three_waits_for_a_member_that_is_leaving() -> None:
    awaited = find_absent_members(Rules.genesis(SECURE), [announce(1), announce(2, "leaving")], own_member="m0")

    assert describe_awaited(awaited) == [
        "Waiting for m2: secure aggregation needs three members",
        "members without a running peer: m2",
    ]


def test_nobody_is_missed_once_a_finishing_run_has_ended() -> None:
    rules = Rules.genesis(change_charter(SECURE, run={"final_rounds": 2}))

    assert find_absent_members(rules, [announce(0), announce(1)]) == WITHOUT_M2
    assert find_absent_members(rules, [announce(0, "finished")]) == NOTHING_AWAITED
    assert find_absent_members(rules, []) == NOTHING_AWAITED


def test_a_log_gets_only_what_is_new() -> None:
    with_proposal = replace(WITHOUT_M2, proposals=("proposal 1: \x1b[2J",), needs_signature=True)
    for_others = replace(with_proposal, needs_signature=False)

    assert describe_news(WITHOUT_M2, with_proposal, "sign") == ["proposal 1: ?[2J", "to read and sign: sign"]
    assert describe_news(WITHOUT_M2, for_others, "sign") == ["proposal 1: ?[2J"]
    assert describe_news(WITHOUT_M2, NOTHING_AWAITED, "sign") == ["no longer waiting for m2"]


def test_a_further_signature_gets_a_short_line() -> None:
    line = "proposal ab12: the run lasts 5 days longer (in all 95) ({} of 3 signatures; not signed yet: {})"
    proposed = replace(NOTHING_AWAITED, proposals=(line.format(1, "m1 and m2"),), needs_signature=True)
    signed_again = replace(proposed, proposals=(line.format(2, "m2 (has left, and signs by file)"),))

    assert describe_news(None, proposed, "sign") == [*proposed.proposals, "to read and sign: sign"]
    assert describe_news(proposed, signed_again, "sign") == [
        "proposal ab12: 2 of 3 signatures; not signed yet: m2 (has left, and signs by file)"
    ]


def test_a_report_is_emitted_once_and_lasts_in_the_folder_while_it_is_renewed(tmp_path: Path) -> None:
    emitted: list[events.AnyEvent] = []
    now_s = 1000.0
    reporter = AwaitedReporter(emitted.append, lambda: now_s, tmp_path)

    asyncio.run(reporter.report(WITHOUT_M2))
    now_s += 3600
    assert read_awaited(tmp_path, now_s) == NOTHING_AWAITED

    asyncio.run(reporter.report(WITHOUT_M2))
    assert read_awaited(tmp_path, now_s) == WITHOUT_M2
    assert emitted == [WITHOUT_M2]

    asyncio.run(reporter.report(NOTHING_AWAITED))
    assert read_awaited(tmp_path, now_s) == NOTHING_AWAITED


def test_a_damaged_report_counts_as_none(tmp_path: Path) -> None:
    (tmp_path / AWAITED_NAME).write_bytes(b"\xff{")

    assert read_awaited(tmp_path, 0.0) == NOTHING_AWAITED
