"""The amendments that `tapestry run set` and `run finish` make, and what they refuse before connecting to a run."""

import asyncio
from dataclasses import replace as with_fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from peers.cli.run.set_ import SetOptions, amend_charter
from peers.training.learning_rate import set_rate
from swarm.chain.run import Run
from swarm.charter import epochs, proposal
from swarm.charter.epochs import Rules
from swarm.charter.manifest import MIN_SHARE
from swarm.net.invite import Invite, encode
from swarm.node.discovery.charters import apply_documents
from swarm.storage.memory_store import MemoryStore
from tests.governing import change_charter, make_amendment
from tests.processes.commands import run_in_process
from tests.simulation import MEMBER_KEYS, make_charter, with_timed_rounds

CHARTER = with_timed_rounds(make_charter(1))
GENESIS = Rules.genesis(CHARTER)
FOUNDER = MEMBER_KEYS[:1]


@pytest.mark.parametrize(("bound", "rate", "wanted"), [(10.0, 0.004, 10.0), (0.05, 0.004, 0.1), (0.05, 0.001, 0.05)])
def test_only_a_tight_norm_bound_rises_with_the_rate(bound: float, rate: float, wanted: float) -> None:
    assert (
        amend_charter(change_charter(CHARTER, reduce={"max_rms": bound}), SetOptions(inner_lr=rate)).reduce.max_rms
        == wanted
    )


def test_learning_rate_decays_from_the_finish_record_to_the_last_round() -> None:
    document = make_amendment(GENESIS, FOUNDER, run={"final_rounds": 5}, training={"inner_lr": 0.01})
    rules = epochs.apply_record_documents(GENESIS, [document], 20)
    later = epochs.apply_record_documents(rules, [make_amendment(rules, FOUNDER, lr_decay={"tokens": 10**9})], 22)
    assert rules.last_round == later.last_round == 24

    def rate(round_number: int) -> float:
        fields = {"inner_lr": 0.01, "lr_decay": rules.lr_decay, "round": round_number, "tokens_of_run": 10**6}
        optimizer = SimpleNamespace(param_groups=[{}], **fields)
        set_rate(cast(Any, optimizer), CHARTER.training)
        return optimizer.param_groups[0]["lr"]

    assert [rate(number) for number in (20, 22, 24)] == pytest.approx([0.01, 0.005, 0.01 * MIN_SHARE])
    assert with_fields(rules, finish_from=0).last_round == 0, "an amendment that no record has carried sets no round"


def test_cancelling_and_reissuing_a_finish_starts_a_new_decay() -> None:
    rules = epochs.apply_record_documents(GENESIS, [make_amendment(GENESIS, FOUNDER, run={"final_rounds": 500})], 8)
    off = make_amendment(rules, FOUNDER, run={"final_rounds": 0})
    again = make_amendment(epochs.apply_document(rules, off), FOUNDER, run={"final_rounds": 5})
    assert epochs.apply_record_documents(rules, [off, again], 13).last_round == 17


def test_a_peer_that_left_with_the_losing_amendment_starts_under_the_winner() -> None:
    loser, winner = sorted(
        (make_amendment(GENESIS, FOUNDER, training={"inner_lr": rate}) for rate in (0.1, 0.2)), key=epochs.digest_of
    )
    longer = make_amendment(epochs.apply_document(GENESIS, winner), FOUNDER, run={"expires": CHARTER.run.expires + 1})
    store = MemoryStore()
    asyncio.run(store.save_document("loser", loser))
    assert (
        asyncio.run(apply_documents(Run(CHARTER), [winner, longer], store)).charter.run.expires
        == CHARTER.run.expires + 1
    )
    assert loser not in store.load_documents()


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["set"], "say what to change"),
        (["set", "--inner-lr", "nan"], "--inner-lr"),
        (["set", "--inner-lr", "0"], "above 0"),
        (["set", "--tokens", "many"], "no count"),
        (["set", "--corpus", "nowhere"], "nowhere"),
        (["set", "--corpus", "one", "--corpus", "two"], "give one --corpus"),
        (["set", "--inner-lr", "0,0001"], "with a point"),
        (["rollback", "--round", "4,210"], "digits alone"),
        (["finish", "--now", "--rounds", "3"], "only one of"),
        (["sign", "nowhere"], "does not exist"),
    ],
)
def test_bad_options_are_refused_before_connecting(words: list[str], cause: str, tmp_path: Path) -> None:
    ended = run_in_process("run", words[0], "INVITE", "--identity", tmp_path / "key", *words[1:])
    assert ended.returncode == 2
    assert cause in ended.stderr


def test_wrong_files_are_named_with_the_right_remedy(tmp_path: Path) -> None:
    invite = encode(Invite("ab" * 32, (f"/ip4/127.0.0.1/tcp/1/p2p/{FOUNDER[0].peer_id}",)))
    missing = run_in_process("run", "finish", "tapestry", "join", invite, "--identity", tmp_path / "key")
    assert missing.returncode == 2
    assert "RUN-founder.key" in missing.stderr
    (other := tmp_path / "charter.toml").write_text("[run]")
    assert "give the key file" in run_in_process("run", "finish", invite, "--identity", other).stderr
    refused = run_in_process("run", "sign", invite, other, "--identity", other)
    assert refused.returncode == 1
    assert f"{other}: " in refused.stderr
    assert "attachment" in refused.stderr


def test_spaces_around_the_lines_of_a_proposal_do_not_matter() -> None:
    line = make_amendment(GENESIS, FOUNDER, training={"inner_lr": 0.01})
    assert proposal.decode(b" \n  " + line.rstrip() + b" \n\t\n") == proposal.decode(line)
