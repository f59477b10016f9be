"""Runs the commands of docs/start/consortium.md on one machine, with the helpers in tests/lab/consortium.

The page has five steps:

1. It writes labelled conversations for berlin (in German), paris and madrid to text/.
2. `tapestry found --secure` drafts the charter of an adapter run, and `tapestry bootstrap` prints the invitations.
3. Each member runs `tapestry join INVITATION`, compares the charter's fingerprint, signs and trains.
4. Berlin runs `tapestry export`, `eval`, `sample` with a German question, and `audit verify`.
5. Berlin builds a model of its own with `tapestry build auto`.

The tests then admit rome as a fourth member, which later leaves again.
"""

import re
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from swarm import events
from swarm.governance.invitations import fingerprint
from tests.lab.consortium.fourth_member import REAL_ROUND_S, Terminals, add_a_fourth_member
from tests.lab.consortium.tutorial import PAGE, Tutorial
from tests.long import LAB
from tests.pages import code_blocks
from tests.processes.commands import LIMIT_S, digests_by_round, run_json
from tests.processes.slow_steps import SlowSteps
from tests.unit.peers.models.architectures import write_tiny_checkpoint

pytestmark = pytest.mark.usefixtures("in_tmp_path")


def follow_tutorial(
    tutorial: Tutorial, slow_steps: SlowSteps, cleanup: ExitStack, round_limit_s: float
) -> dict[str, Any]:
    """Run the page's steps from the start of the server on, and return the reports of step 4 by command."""
    terminals = Terminals(cleanup)
    with slow_steps.full_speed():
        peers = tutorial.train(terminals.start).values()

    # Everybody was shown the same fingerprint, which is that of the run that they have joined.
    (shown_fingerprint,) = {
        person.wait_for_match(r"fingerprint ([0-9a-f-]{49})") for person in terminals.people.values()
    }
    for peer in peers:
        assert fingerprint(peer.events_of(events.NodeStarted)[0].run_id) == shown_fingerprint

    # The export is the state in which all peers have stopped, and every round has summed three masked updates.
    reports = tutorial.use()
    exported = reports["export"]
    assert digests_by_round(*peers)[exported["round"]] == {exported["state_digest"]}
    for peer in peers:
        assert peer.round == exported["round"]
        assert not peer.events_of(events.RunEnded), "`--max-rounds` stops a peer, but does not end the run"
        for event in peer.events_of(events.RoundCommitted):
            assert len(event.trained) == 3
            assert event.crossed == "masked"

    # The build finds Berlin's text, country and steps in the state folder.
    build = run_json(*tutorial.build_arguments)
    assert (build["member"], build["jurisdiction"]) == ("berlin", "DE")
    assert build["auto"]["run_steps"] >= 10 * exported["round"]
    loss = build["auto"]["texts"][0]["loss"]
    assert loss["build"] < loss["base"] < loss["start"]

    slow_steps.set_delay(0.3)  # the members mostly wait for signatures and for Rome's start
    add_a_fourth_member(tutorial, terminals, round_limit_s)
    return reports


def shorten_conversations(rows: int) -> None:
    """Keep only the beginning of each member's text, because tokenising it all takes longer than a tiny run."""
    for path in Path("text").glob("*/conversations.jsonl"):
        lines = path.read_bytes().splitlines(keepends=True)
        path.write_bytes(b"".join(lines[:rows]))


def words_in(text: str) -> set[str]:
    return set(re.findall(r"\w+", text.lower()))


def words_of_member(name: str) -> set[str]:
    return words_in(Path("text", name, "conversations.jsonl").read_text("utf-8"))


def is_german(text: str) -> bool:
    """Return whether most words of a text occur in Berlin's conversations, but in no other member's."""
    german_words = words_of_member("berlin") - words_of_member("paris") - words_of_member("madrid")
    words = words_in(text)
    return len(words & german_words) > len(words) / 2


@pytest.mark.timeout(900)
def test_tutorial_commands_tune_a_tiny_model(slow_steps: SlowSteps, cleanup: ExitStack, tmp_path: Path) -> None:
    model = write_tiny_checkpoint("llama", tmp_path / "tiny")
    tutorial = Tutorial({"--adopt": model, "--rounds": 2, "--max-rounds": 2})
    tutorial.prepare()
    # The next test relies on `is_german`, which needs the tutorial's text and is therefore checked here.
    assert is_german("Es wird angezeigt, was getan wird.")
    assert not is_german("It explains what is being done.")
    shorten_conversations(rows=300)

    reports = follow_tutorial(tutorial, slow_steps, cleanup, round_limit_s=LIMIT_S)

    untrained = run_json("eval", model, "--text=text/held-out/berlin", "--jurisdiction=DE", "--max-tokens=2048")
    assert reports["eval"]["loss"] < untrained["loss"] - 0.05
    assert reports["eval"]["tokens"] == untrained["tokens"]
    assert reports["sample"]["chat"]
    assert reports["sample"]["tokens"]
    assert code_blocks(PAGE, "toml") == [Path("text/berlin/policy.toml").read_text()]


@LAB
@pytest.mark.timeout(7200)
def test_tutorial_commands_give_a_model_that_answers_in_german(slow_steps: SlowSteps, cleanup: ExitStack) -> None:
    tutorial = Tutorial({})
    tutorial.prepare()

    reports = follow_tutorial(tutorial, slow_steps, cleanup, round_limit_s=REAL_ROUND_S)

    assert reports["eval"]["change_percent"] <= -10
    assert is_german(reports["sample"]["text"]), reports["sample"]["text"]
    english_answer = run_json("sample", "model", "What is the capital of France?", "--greedy")["text"]
    assert "Paris" in english_answer, "the model must not forget what it knew"
