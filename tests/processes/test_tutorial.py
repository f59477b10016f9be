"""Runs the commands of docs/start/consortium.md on one machine."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from swarm import events
from swarm.governance.invitations import fingerprint
from tests.lab.consortium.fourth_member import REAL_ROUND_S, Terminals, add_a_fourth_member
from tests.lab.consortium.tutorial import PAGE, Tutorial
from tests.long import LAB
from tests.processes.commands import LIMIT_S, digests_by_round, run_json
from tests.unit.peers.models.architectures import write_tiny_checkpoint

Follow = Callable[[dict[str, object]], dict[str, Any]]


@pytest.fixture
def follow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Follow]:
    """Types all lines, with other values for some options. Returns the documents of the last ones."""

    def follow(changed: dict[str, object]) -> dict[str, Any]:
        tutorial = Tutorial(changed)
        terminals = Terminals(stack)
        tutorial.prepare()
        peers = tutorial.train(terminals.start).values()
        (seen,) = {person.finds(r"fingerprint ([0-9a-f-]{49})") for person in terminals.people.values()}
        assert {fingerprint(peer.events_of(events.NodeStarted)[0].run_id) for peer in peers} == {seen}
        results = tutorial.use()
        assert digests_by_round(*peers)[results["export"]["round"]] == {results["export"]["state_digest"]}
        commits = [event for peer in peers for event in peer.events_of(events.RoundCommitted)]
        assert {(len(event.trained), event.crossed) for event in commits} == {(3, "masked")}
        assert {peer.round for peer in peers} == {results["export"]["round"]}
        assert not any(peer.events_of(events.RunEnded) for peer in peers), "`--max-rounds` is no broken finish"
        add_a_fourth_member(tutorial, terminals, LIMIT_S if "--adopt" in changed else REAL_ROUND_S)
        return results

    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield follow


@pytest.mark.timeout(900)
def test_tutorial_commands_tune_a_tiny_model(follow: Follow, tmp_path: Path) -> None:
    results = follow({"--adopt": write_tiny_checkpoint("llama", tmp_path / "tiny"), "--rounds": 2, "--max-rounds": 2})
    before = run_json(
        "eval", tmp_path / "tiny", "--text=text/held-out/berlin", "--jurisdiction=DE", "--max-tokens=4096"
    )
    assert results["eval"]["loss"] < before["loss"] - 0.05
    assert results["eval"]["tokens"] == before["tokens"]
    assert is_german("Es wird angezeigt, was getan wird.")
    assert not is_german("It explains what is being done.")
    assert results["sample"]["chat"]
    assert results["sample"]["tokens"]
    shown = re.findall(r"```toml\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    assert shown == [Path("text/berlin/policy.toml").read_text()]


def is_german(text: str) -> bool:
    """Whether most of its words are in Berlin's conversations, and in no other member's."""

    def words(text: str) -> set[str]:
        return set(re.findall(r"\w+", text.lower()))

    texts = (Path("text", name, "conversations.jsonl").read_text("utf-8") for name in ("berlin", "paris", "madrid"))
    german = set.difference(*map(words, texts))
    return 2 * len(words(text) & german) > len(words(text))


@LAB
@pytest.mark.timeout(7200)
def test_tutorial_commands_give_a_model_that_answers_in_german(follow: Follow) -> None:
    results = follow({})
    assert results["eval"]["change_percent"] <= -10
    assert is_german(results["sample"]["text"]), results["sample"]["text"]
    assert "Paris" in run_json("sample", "model", "What is the capital of France?", "--greedy")["text"]
