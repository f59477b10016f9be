"""`tapestry corpus pack` labels a folder by `--licence` or by questions, and takes a tokenizer by name."""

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

from peers.cli.corpus import source as corpus_labels
from peers.data.shards.sharing import describe_for_charter
from swarm.errors import PolicyError, StateError
from tests.long import LONG
from tests.unit.peers.cli.corpus_folder import SET, corpus
from tests.unit.peers.models.stand_in_hub import REPO, stand_in_hub

POLICY = Path("text/policy.toml")


@pytest.fixture(autouse=True)
def text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("text").mkdir()
    Path("text/a.txt").write_text("The ferry leaves at dawn.\n")


def packed(out: str, *options: str) -> dict[str, Any]:
    return json.loads(corpus("pack", "text", "--out", out, "--json", *options))


def labels(said: dict[str, Any]) -> str:
    (source,) = said["sources"]
    return "{label} {licence} {residency} {language}".format(**source)


def in_terminal(keys: str, *options: str) -> subprocess.CompletedProcess[bytes]:
    command = [Path(sys.executable).with_name("tapestry"), "corpus", "pack", "text", "--out", "packed", "--json"]
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, keys.encode())
        env = os.environ | {"LC_ALL": "de_AT.UTF-8"}
        return subprocess.run(
            [*command, *options], stdin=terminal, stdout=subprocess.PIPE, stderr=terminal, env=env, timeout=60
        )
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_licence_option_labels_text_as_open() -> None:
    Path("text/README.md").write_text("about the text")
    Path("text/dataset_info.json").write_text("{}")
    Path("text/B.v2.JSONL.gz").write_bytes(gzip.compress(b'{"text": "eins"}\n'))
    first = packed("packed", "--license", "cc by 4.0")
    assert labels(first) == "open CC-BY-4.0 ZZ und"
    assert first["documents"] == 2
    assert describe_for_charter(Path("packed"), ["CC-BY-4.0"]).licences == ("CC-BY-4.0",)
    assert packed("again", "--licence", "CC-BY-4.0")["digest"] == packed("plain")["digest"] == first["digest"]


@LONG
@pytest.mark.parametrize(
    ("keys", "options", "expected"),
    [
        ("cc0-1.0\n\nde\n", (), "open CC0-1.0 ZZ de"),
        ("\n\n\n\n", (), "sovereign unknown AT und"),
        ("ours\nsecret\nControlled\nKorea\nXA\nBritain\nen\n", (), "controlled ours GB en"),
        ("", ("--licence", "MIT"), "open MIT ZZ und"),
    ],
)
def test_labels_are_prompted_for_only_once(keys: str, options: tuple[str, ...], expected: str) -> None:
    assert labels(json.loads(in_terminal(keys, *options).stdout)) == expected == labels(packed("again"))


def test_unanswered_questions_leave_nothing() -> None:
    assert in_terminal("MIT\n\x04").returncode == 1
    assert not POLICY.exists()
    assert not Path("packed").exists()


def test_without_a_terminal_the_refusal_names_the_option() -> None:
    output = corpus("pack", "text", "--out", "packed", code=1)
    assert "give --licence ID" in output
    assert "[[dataset]]" in output
    assert not POLICY.exists()


@pytest.mark.parametrize("licence", ["", "Unknown", "a\x1b[2J", "x" * 65])
def test_open_text_needs_a_licence(licence: str) -> None:
    assert "licence" in corpus("pack", "text", "--out", "packed", "--licence", licence, code=2)
    assert not POLICY.exists()


@pytest.mark.parametrize(("label", "licence"), [("private", "CC0-1.0"), ("open", "MIT")])
def test_existing_policy_is_not_overwritten(label: str, licence: str) -> None:
    POLICY.write_text(written := "version = 2\n" + SET.format(name="laws", files="*.txt", label=label))
    assert "leave --licence out" in corpus("pack", "text", "--out", "packed", "--licence", licence, code=2)
    assert POLICY.read_text() == written


def test_a_read_only_folder_is_packed_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(corpus_labels, "replace_file", Mock(side_effect=StateError("Read-only file system")))
    packed("packed", "--licence", "MIT")
    assert describe_for_charter(Path("packed"), ()).licences == ("MIT",)


def test_all_obstacles_to_sharing_are_named_once() -> None:
    dataset = SET.format(name="laws", files="*.txt", label="sovereign").replace("CC0-1.0", "unknown")
    POLICY.write_text(f'version = 2\nisolation = "confined"\n{dataset}privacy = "secagg"')
    packed("packed")
    with pytest.raises(PolicyError, match=r"no licence.*secagg.*confined.*pack the text again") as refused:
        describe_for_charter(Path("packed"), ())
    assert str(refused.value).count("labelled sovereign") == 1
    assert refused.value.code == "needs_open_data"


def test_tokenizer_is_downloaded_by_name_without_the_weights(tmp_path: Path) -> None:
    first = packed("first", "--licence", "MIT", "--vocabulary", "260")
    with stand_in_hub(tmp_path / "cache") as hub:
        hub.files = {path.name: path.read_bytes() for path in Path("first/tokenizer").iterdir()}
        hub.files["model.safetensors"] = b"weights"
        assert packed("second", "--tokenizer", f"{REPO}@v1")["tokenizer"] == first["tokenizer"]
        assert "model.safetensors" not in hub.downloaded
        assert "check the spelling" in corpus("pack", "text", "--out", "third", "--tokenizer", "maker/tyni", code=2)
