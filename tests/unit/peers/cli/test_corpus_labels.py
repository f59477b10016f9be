"""`tapestry corpus pack` writes a data policy for a folder that has none, from `--licence` or by asking.

A policy gives text a *label* (only "open" text may be shared), a licence, a country of residency and a language. "ZZ"
stands for no particular country, and "und" for an undetermined language. The command can also download its tokenizer.
"""

import gzip
import json
import os
import pty
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from peers.cli.corpus import source as source_module
from peers.data.shards.sharing import describe_for_charter
from swarm.errors import PolicyError, StateError
from tests.command_line import tapestry
from tests.long import LONG
from tests.unit.peers.cli.corpus_folder import data_set_table
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_for_json
from tests.unit.peers.models.stand_in_hub import REPO, stand_in_hub

POLICY = Path("text/policy.toml")
PACK = ("corpus", "pack", "text", "--out", "packed")
CTRL_D = "\x04"


@pytest.fixture(autouse=True)
def unlabelled_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("text").mkdir()
    Path("text/a.txt").write_text("The ferry leaves at dawn.\n")


def pack_into(out: str, *options: str) -> dict[str, Any]:
    return run_for_json("corpus", "pack", "text", "--out", out, *options)


def describe_labels(report: dict[str, Any]) -> str:
    (source,) = report["sources"]
    return "{label} {licence} {residency} {language}".format(**source)


def pack_in_terminal(keys: str, *options: str) -> subprocess.CompletedProcess[bytes]:
    """Run the command on a terminal in Austria, at which somebody types these keys."""
    argv = [Path(sys.executable).with_name("tapestry"), *PACK, "--json", *options]
    environment = os.environ | {"LC_ALL": "de_AT.UTF-8"}
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, keys.encode())
        return subprocess.run(
            argv, stdin=terminal, stdout=subprocess.PIPE, stderr=terminal, env=environment, timeout=60
        )
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_licence_option_labels_text_as_open() -> None:
    Path("text/README.md").write_text("about the text")
    Path("text/dataset_info.json").write_text("{}")
    Path("text/B.v2.JSONL.gz").write_bytes(gzip.compress(b'{"text": "eins"}\n'))

    report = pack_into("packed", "--license", "cc by 4.0")

    assert describe_labels(report) == "open CC-BY-4.0 ZZ und"
    assert report["documents"] == 2  # the README and the metadata are not text to train on
    assert describe_for_charter(Path("packed"), accepted=["CC-BY-4.0"]).licences == ("CC-BY-4.0",)
    # The folder has a policy now, so the option may be repeated or left out.
    assert pack_into("repeated", "--licence", "CC-BY-4.0")["digest"] == report["digest"]
    assert pack_into("left-out")["digest"] == report["digest"]


@LONG
@pytest.mark.parametrize(
    ("answers", "options", "expected_labels"),
    [
        # The questions are for the licence, the label, the country (unless the text is open) and the language.
        pytest.param(["cc0-1.0", "", "de"], (), "open CC0-1.0 ZZ de", id="an open licence"),
        pytest.param(["", "", "sovereign", "", ""], (), "sovereign unknown AT und", id="the label has no default"),
        pytest.param(
            ["ours", "secret", "Controlled", "Korea", "XA", "Britain", "en"],
            (),
            "controlled ours GB en",
            id="a wrong label and two wrong countries",
        ),
        pytest.param([], ("--licence", "MIT"), "open MIT ZZ und", id="no questions with --licence"),
    ],
)
def test_labels_are_prompted_for_only_once(answers: list[str], options: tuple[str, ...], expected_labels: str) -> None:
    keys = "".join(f"{answer}\n" for answer in answers)

    first_report = json.loads(pack_in_terminal(keys, *options).stdout)
    report_without_terminal = pack_into("again")

    assert describe_labels(first_report) == expected_labels
    assert describe_labels(report_without_terminal) == expected_labels


def test_unanswered_questions_leave_nothing() -> None:
    process = pack_in_terminal(f"MIT\n{CTRL_D}")

    assert process.returncode == 1
    assert not POLICY.exists()
    assert not Path("packed").exists()


def test_without_a_terminal_the_refusal_names_the_option() -> None:
    refusal = tapestry(*PACK, code=1)

    assert "give --licence ID" in refusal
    assert "[[dataset]]" in refusal
    assert not POLICY.exists()


@pytest.mark.parametrize("licence", ["", "Unknown", "a\x1b[2J", "x" * 65])
def test_open_text_needs_a_licence(licence: str) -> None:
    assert "licence" in tapestry(*PACK, "--licence", licence, code=USAGE_ERROR)
    assert not POLICY.exists()


@pytest.mark.parametrize(
    ("label", "typed_licence"), [("private", "CC0-1.0"), ("open", "MIT")], ids=["other label", "other licence"]
)
def test_existing_policy_is_not_overwritten(label: str, typed_licence: str) -> None:
    policy = "version = 2\n" + data_set_table("laws", files="*.txt", label=label, licence="CC0-1.0")
    POLICY.write_text(policy)

    assert "leave --licence out" in tapestry(*PACK, "--licence", typed_licence, code=USAGE_ERROR)
    assert POLICY.read_text() == policy


def test_a_read_only_folder_is_packed_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_module, "replace_file", Mock(side_effect=StateError("Read-only file system")))

    pack_into("packed", "--licence", "MIT")

    assert describe_for_charter(Path("packed"), accepted=()).licences == ("MIT",)


def test_all_obstacles_to_sharing_are_named_once() -> None:
    table = data_set_table("laws", files="*.txt", label="sovereign", licence="unknown")
    POLICY.write_text(f'version = 2\nisolation = "confined"\n{table}privacy = "secagg"')
    pack_into("packed")

    with pytest.raises(PolicyError, match=r"no licence.*secagg.*confined.*pack the text again") as refusal:
        describe_for_charter(Path("packed"), accepted=())

    assert str(refusal.value).count("labelled sovereign") == 1
    assert refusal.value.code == "needs_open_data"


def test_tokenizer_is_downloaded_by_name_without_the_weights(tmp_path: Path) -> None:
    # A stand-in for the Hugging Face hub serves the tokenizer of a first corpus as that of a model.
    first = pack_into("first", "--licence", "MIT", "--vocabulary", "260")
    with stand_in_hub(tmp_path / "cache") as hub:
        hub.files = {path.name: path.read_bytes() for path in Path("first/tokenizer").iterdir()}
        hub.files["model.safetensors"] = b"weights"

        second = pack_into("second", "--tokenizer", f"{REPO}@v1")

        assert second["tokenizer"] == first["tokenizer"]
        assert "model.safetensors" not in hub.downloaded
        assert "check the spelling" in tapestry(*PACK, "--tokenizer", "maker/tyni", code=USAGE_ERROR)
