"""Simulations run under the rules that `tapestry found` writes, although they skip its options, weights and files."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from swarm.charter import files
from swarm.charter.manifest import Charter
from tests import charters
from tests.command_line import tapestry
from tests.unit.peers.cli.sample_model import write_tiny_config

MEMBERS = [f"--member={name}={country}" for name, country in zip("abcd", charters.FOUR_MEMBERS, strict=True)]
OPTIONS = {
    "plain": [*MEMBERS, "--round-seconds", charters.ROUND_S],
    "secure": [*MEMBERS, "--secure"],
    "open": ["--public", "--round-seconds", charters.ROUND_S],
}


def pack_corpus(folder: Path) -> Path:
    text = folder / "text"
    text.mkdir()
    for number in range(50):
        (text / f"{number}.txt").write_text(f"The river carries {number} stones across the land.\n" * 40)
    tapestry("corpus", "pack", text, "--out", folder / "corpus", "--vocabulary", 257, "--licence", "CC0-1.0")
    return folder / "corpus"


def rules_of(charter: Charter) -> dict[str, Any]:
    """Return all of a charter but its date, its keys, and what identifies its model."""
    tables = msgspec.to_builtins(charter)
    tables["run"] |= {"created": 0, "expires": charter.run.expires - charter.run.created}
    tables["model"] |= dict.fromkeys(("config_json", "schema_digest", "state_digest", "tokenizer_digest"))
    tables["founders"]["keys"] = len(charter.founders.keys)
    tables["founders"]["opening_key"] = bool(charter.founders.opening_key)
    tables["genesis"]["peers"] = len(charter.genesis.peers)
    for member in tables["members"]:
        member.update(key=None, recovery_key=None)
    return tables


@pytest.mark.parametrize("family", charters.FAMILIES)
def test_found_writes_the_rules_of_simulations(family: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = ["--name", family, "--config", write_tiny_config(tmp_path), "--warmup-steps", 0, *OPTIONS[family]]
    if family == "open":
        options += ["--corpus", pack_corpus(tmp_path)]
    tapestry("found", tmp_path / "run", *options)
    written = files.read(tmp_path / "run" / "charter.toml").charter
    if family == "open":
        # The plan depends on the amount of text, of which simulations assume terabytes.
        monkeypatch.setattr(charters, "TEXT", written.data.corpora[0])

    simulated = charters.founded_charter(family, written.model.parameters)

    assert rules_of(simulated) == rules_of(written)
