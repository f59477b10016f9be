"""Tests the line that starts a chat after a run, a build or an export, and `tapestry sample` without a prompt."""

import shlex
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from peers.cli.app import app
from peers.models.chatting import chat_lines
from peers.tools.cli.export import final_model
from peers.tools.export import prompt_loop
from peers.tools.export.sampling import Sample, write_text
from swarm import events
from tests.command_line import tapestry
from tests.unit.peers.tools.build.inputs import ROUNDS
from tests.unit.peers.tools.export.builds import add_stage, begin_build
from tests.unit.peers.tools.export.one_letter_model import write_one_letter_model

# peft itself uses the deprecated property.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")
WRONG_USAGE = 2


@pytest.fixture
def samples(monkeypatch: pytest.MonkeyPatch) -> list[Sample]:
    """What the model has written for each typed line."""
    written: list[Sample] = []

    def write_and_note(*args: Any, **options: Any) -> Sample:
        written.append(write_text(*args, **options))
        return written[-1]

    monkeypatch.setattr(prompt_loop, "write_text", write_and_note)
    return written


@pytest.fixture
def restored_interrupt_handler() -> Iterator[None]:
    handler = signal.getsignal(signal.SIGINT)
    yield
    signal.signal(signal.SIGINT, handler)


def type_into(words: list[str], typed: str | bytes, code: int = 0) -> Result:
    result = CliRunner().invoke(app, words, input=typed)
    assert result.exit_code == code, result.output
    return result


def run_last_line(message: str, typed: str) -> None:
    program, *words = shlex.split(message.splitlines()[-1].partition(": ")[2])
    assert program == "tapestry"
    type_into(words, typed)


@pytest.mark.usefixtures("restored_interrupt_handler")
@pytest.mark.parametrize(("run", "is_chat"), [("adopted_state", True), ("byte_model_state", False)])
def test_the_last_line_of_a_run_gives_a_prompt(
    run: str, is_chat: bool, samples: list[Sample], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    state = shutil.copytree(request.getfixturevalue(run), tmp_path / "it's my $state")

    _, message = final_model(state, events.RunEnded(round=ROUNDS, is_final=True, reason="finished"))
    run_last_line(message, "der Fluss\n")

    assert [sample.chat for sample in samples] == [is_chat]


def test_a_model_of_bytes_chats_once_a_build_has_tuned_it(
    byte_model_state: Path, samples: list[Sample], tmp_path: Path
) -> None:
    build = add_stage(begin_build(tmp_path, byte_model_state), "cpt")
    run_last_line(*chat_lines(build / "model"), typed="der Fluss\n")

    add_stage(build, "sft")
    run_last_line(tapestry("export", build, "--out", tmp_path / "out"), "der Fluss\n")

    assert [sample.chat for sample in samples] == [False, True]


def test_a_chat_remembers_as_many_turns_as_fit(samples: list[Sample], tmp_path: Path) -> None:
    model = write_one_letter_model(tmp_path)
    long_question = "z" * 1200  # two of them exceed the context of 2048 tokens

    result = type_into(["sample", str(model)], f"a\n\nb\n{long_question}\n{long_question}\n")

    assert result.stdout == "k\n" * 4
    first, second, third, fourth = (sample.prompt_tokens for sample in samples)
    assert second[: len(first) + 1] == [*first, samples[0].tokens[0]]
    assert third[: len(second)] == second
    assert len(fourth) == len(first) + len(long_question) - 1


def test_a_bad_line_does_not_end_the_chat(tmp_path: Path) -> None:
    model = write_one_letter_model(tmp_path)

    result = type_into(["sample", str(model)], b"\xff\n" + b"z" * 3000 + b"\na\n")

    assert "not UTF-8" in result.stderr
    assert "shorten it" in result.stderr
    assert result.stdout == "k\n"


def test_an_endless_line_is_refused(checkpoint: Path) -> None:
    result = type_into(["sample", str(checkpoint)], "z" * (prompt_loop.MAX_LINE_BYTES + 1), code=WRONG_USAGE)

    assert "one message a line" in result.stderr


def test_json_needs_a_prompt(checkpoint: Path) -> None:
    assert "give a PROMPT" in tapestry("sample", checkpoint, "--json", code=WRONG_USAGE)
