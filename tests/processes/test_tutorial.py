"""The lines of docs/tutorial.md, on one machine."""

import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from swarm import events
from swarm.governance.invitations import fingerprint
from tests.lab.consortium.tutorial import PAGE, Start, Tutorial
from tests.long import LAB
from tests.processes.conftest import LOOPBACK
from tests.processes.processes import Peer, Terminal, digests_of, done, wait_for
from tests.unit.peers.models.architectures import make_model

Follow = Callable[[dict[str, object]], dict[str, Any]]


class Person(Terminal):
    """Agrees to everything, and takes the default of other questions."""

    def __init__(self) -> None:
        super().__init__()
        self._is_done = threading.Event()
        threading.Thread(target=self._answer, daemon=True).start()

    def finds(self, pattern: str) -> str:
        wait_for(pattern, lambda: bool(re.search(pattern, self.text)))
        return re.findall(pattern, self.text)[0]

    def close(self) -> None:
        self._is_done.set()
        super().close()
        print(self.text[:6000], self.text[-1500:])

    def _answer(self) -> None:
        answered = 0
        while not self._is_done.wait(0.2):
            if (text := self.text).endswith("]: ") and len(text) > answered:
                answered = len(text)
                self.type("y\n" if text.lower().endswith("[y/n]: ") else "\n")


def add_a_fourth_member(tutorial: Tutorial, start: Start, people: dict[str, Person]) -> None:
    def run(words: list[str], *more: str) -> dict[str, Any]:
        return done(*(invite if word == "INVITE" else word for word in words), *more)

    first, second, third, invites, joins, *signs, leaves = tutorial.fourth_member
    peers = [tutorial.join(start, words) for words in (first, second, third)]
    invite = people["berlin"].finds(r"the run's invite.*: (\w+)\s")
    tutorial.invitations["rome"] = run(invites)["invitation"]
    rome = tutorial.join(start, joins)
    key = people["rome"].finds(r"key fingerprint.*: ([0-9a-f-]{49})")
    assert 'residency = "IT"' in Path("text/rome/policy.toml").read_text()
    (proposal,) = {
        people[peer.state.name].finds(rf"proposal (\w+): .*rome with key fingerprint {key}") for peer in peers
    }
    assert [run(words, "--proposal", proposal)["in_force"] for words in signs] == [False, False, True]
    counted = peers[0].wait_for(events.RoundCommitted, lambda event: len(event.trained) == 4)
    assert rome.id in counted.trained and counted.crossed == "masked"
    assert run(leaves)["members"] == 3
    assert rome.end() == 0 and (rome.state / "final-model").is_dir()
    for peer in peers:
        peer.wait_for(events.RoundCommitted, lambda event: event.round > rome.round and len(event.trained) == 3)
    assert all(len(digests) == 1 for digests in digests_of(rome, *peers).values())
    assert not list(Path().glob("proposal-*")), "no file was needed"


@pytest.fixture
def follow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Follow]:
    """Types all lines, with other values for some options. Returns the documents of the last ones."""

    people: dict[str, Person] = {}

    def start(name: str, command: str, words: Sequence[str]) -> Peer:
        fd = None
        if command == "join":
            people[name] = stack.enter_context(closing(Person()))
            fd = people[name].fd
        peer = Peer(Path(name).absolute(), *words, "--listen", LOOPBACK, by=command, terminal_fd=fd)
        stack.callback(peer.kill)
        return peer

    def follow(changed: dict[str, object]) -> dict[str, Any]:
        tutorial = Tutorial(changed)
        tutorial.prepare()
        peers = tutorial.train(start).values()
        (seen,) = {person.finds(r"fingerprint ([0-9a-f-]{49})") for person in people.values()}
        assert {fingerprint(peer.happened(events.NodeStarted)[0].run_id) for peer in peers} == {seen}
        said = tutorial.use()
        assert digests_of(*peers)[said["export"]["round"]] == {said["export"]["state_digest"]}
        commits = [event for peer in peers for event in peer.happened(events.RoundCommitted)]
        assert {(len(event.trained), event.crossed) for event in commits} == {(3, "masked")}
        assert {peer.round for peer in peers} == {said["export"]["round"]}
        assert not any(peer.happened(events.RunEnded) for peer in peers), "`--max-rounds` is no broken finish"
        add_a_fourth_member(tutorial, start, people)
        return said

    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield follow


@pytest.mark.timeout(900)
def test_the_lines_tune_a_tiny_model(follow: Follow, tmp_path: Path) -> None:
    said = follow({"--adopt": make_model("llama", tmp_path / "tiny"), "--rounds": 2, "--max-rounds": 2})
    before = done("eval", tmp_path / "tiny", "--text=text/held-out/berlin", "--jurisdiction=DE", "--max-tokens=4096")
    assert said["eval"]["loss"] < before["loss"] - 0.05 and said["eval"]["tokens"] == before["tokens"]
    assert is_german("Es wird angezeigt, was getan wird.") and not is_german("It explains what is being done.")
    assert said["sample"]["chat"] and said["sample"]["tokens"]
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
def test_the_lines_give_a_model_that_answers(follow: Follow) -> None:
    said = follow({})
    assert said["eval"]["change_percent"] <= -10
    assert is_german(said["sample"]["text"]), said["sample"]["text"]
    assert "Paris" in done("sample", "model", "What is the capital of France?", "--greedy")["text"]
