"""Corpora that a charter names: only open text with a licence is accepted, and the contents fix every byte."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.data.shards.manifest import read_manifest
from peers.data.shards.sharing import describe_for_charter, load_contents, open_for_serving
from swarm.charter import files
from swarm.corpora.contents import CONTENTS_NAME, digest_of
from swarm.errors import PolicyError, UsageError
from tests.unit.charter import samples

POLICY = """version = 2
{more}
[[dataset]]
name = "laws"
files = ["*.txt"]
label = "{label}"
residency = "DE"
licence = "{licence}"
language = "de"
uses = ["shared-base"]
"""
CONFIG = {
    "model_type": "llama",
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "vocab_size": 257,
}


def tapestry(*words: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, [*map(str, words)])
    assert result.exit_code == code, result.output
    return " ".join((result.stderr if code else result.stdout).split())


def make_corpus(
    place: Path, name: str = "laws", *, label: str = "open", licence: str = "CC0-1.0", more: str = ""
) -> Path:
    """A packed corpus of one small text."""
    data = place / f"{name}-text"
    data.mkdir()
    (data / "policy.toml").write_text(POLICY.format(label=label, licence=licence, more=more))
    (data / "a.txt").write_text("".join(f"Der Antrag {n} wird angenommen.\n" for n in range(400)))
    result = CliRunner().invoke(app, ["corpus", "pack", str(data), "--out", str(place / name), "--name", name])
    assert result.exit_code == 0, result.output
    is_warned = "`tapestry found --corpus` will refuse" in result.stderr.partition("training a tokenizer")[0]
    assert is_warned == (label != "open" or licence == "unknown" or bool(more)), "before any work, and only with cause"
    return place / name


def new(place: Path, *more: object, code: int = 0) -> str:
    (place / "model.json").write_text(json.dumps(CONFIG))
    (place / "run.toml").unlink(missing_ok=True)
    (place / "run.state0.safetensors").unlink(missing_ok=True)
    argv = (
        "--name",
        "r",
        "--region",
        "eu=DE",
        "--founder",
        samples.ADA.peer_id,
        "--genesis",
        samples.PEERS[0].peer_id,
    )
    config = () if "--adopt" in more else ("--config", place / "model.json")
    return tapestry("charter", "new", place / "run.toml", *argv, "--open", *config, *more, code=code)


def test_charter_lists_the_shared_corpus(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path)
    new(tmp_path, "--corpus", corpus, "--share")
    charter = files.read(tmp_path / "run.toml").charter
    (named,) = charter.data.corpora
    packed = read_manifest(corpus)
    assert (named.name, named.tokens, named.licences) == ("laws", packed.tokens, ("CC0-1.0",))
    assert charter.model.tokenizer_digest == packed.tokenizer
    assert charter.needs == "0.10"
    names = {path.relative_to(corpus).as_posix() for path in corpus.rglob("*") if path.is_file()}
    encoded, contents = load_contents(corpus, packed)
    assert digest_of(encoded) == named.digest
    assert {file.name for file in contents.files} == names - {CONTENTS_NAME, "policy.toml"}
    assert named.bytes == sum((corpus / file.name).stat().st_size for file in contents.files)
    shown = tapestry("charter", "show", tmp_path / "run.toml")
    assert "corpus laws" in shown
    assert f"{packed.tokens:,} tokens" in shown


def test_corpus_is_not_shared_without_the_share_option(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path)
    new(tmp_path, "--corpus", corpus)
    assert files.read(tmp_path / "run.toml").charter.data.corpora == ()
    assert not (corpus / CONTENTS_NAME).exists()


@pytest.mark.parametrize(
    ("made", "more", "cause"),
    [
        ({"label": "controlled"}, (), "laws is labelled controlled, and only open text may be shared"),
        ({"licence": "unknown"}, (), "laws has no licence that lets it be passed on"),
        ({"licence": "MIT"}, ("--data-licence", "CC0-1.0"), "laws is under MIT, and the charter accepts CC0-1.0"),
        ({"more": 'isolation = "confined"'}, (), "which nobody can demand of text that everybody has"),
    ],
)
def test_text_that_may_not_be_shared_is_refused(
    tmp_path: Path, made: dict[str, Any], more: tuple[str, ...], cause: str
) -> None:
    corpus = make_corpus(tmp_path, **made)
    assert cause in new(tmp_path, "--corpus", corpus, "--share", *more, code=1)
    assert not (tmp_path / "run.toml").exists()


def test_a_label_that_was_made_stricter_after_packing_counts(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path)
    policy = corpus / "policy.toml"
    policy.write_text(policy.read_text().replace('"open"', '"sovereign"'))
    assert "is labelled sovereign" in new(tmp_path, "--corpus", corpus, "--share", code=1)


def test_corpora_of_one_run_must_use_the_same_tokenizer(tmp_path: Path) -> None:
    one = make_corpus(tmp_path, "one")
    other = make_corpus(tmp_path, "two")
    (other / "tokenizer" / "tokenizer_config.json").write_text("{}")
    manifest = json.loads((other / "corpus.json").read_text())
    (other / "corpus.json").write_text(json.dumps(manifest | {"tokenizer": "a" * 64}))
    assert "has other tokens than" in new(tmp_path, "--corpus", one, "--corpus", other, "--share", code=2)
    assert "several --corpus are for --share" in new(tmp_path, "--corpus", one, "--corpus", one, code=2)
    assert "--share is for text that --corpus names" in new(tmp_path, "--share", code=2)


def test_content_digests_are_recomputed_when_a_file_changes(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path)
    packed = read_manifest(corpus)
    before, contents = load_contents(corpus, packed)
    assert load_contents(corpus, packed)[0] == before
    shard = corpus / contents.shards[0][0].name
    shard.write_bytes(bytes([1]) + shard.read_bytes()[1:])
    assert load_contents(corpus, packed)[0] != before


def test_bootstrap_node_serves_only_corpora_in_the_charter(tmp_path: Path) -> None:
    one = make_corpus(tmp_path, "one")
    other = make_corpus(tmp_path, "two")
    named = [describe_for_charter(one, ())]
    served = open_for_serving(one, named)
    assert served.digest == named[0].digest
    assert served.has_shard(0)
    with pytest.raises(UsageError, match=r"two is not a corpus that this run's charter names \(one\)"):
        open_for_serving(other, named)
    policy = one / "policy.toml"
    policy.write_text(policy.read_text().replace('"open"', '"private"'))
    with pytest.raises(PolicyError, match="only open text may be shared"):
        open_for_serving(one, named)
