"""A run may share a corpus (tokenized text) among all its peers, but only open text with a licence.

`tapestry charter new --corpus FOLDER --share` names the corpus in the charter, by the digest of its *contents*: a list
of its files with their hashes. The bootstrap node then serves exactly those bytes.
"""

import json
from pathlib import Path

import pytest

from peers.data.shards.manifest import read_manifest
from peers.data.shards.sharing import describe_for_charter, load_contents, open_for_serving
from swarm.charter import files
from swarm.corpora.contents import CONTENTS_NAME, digest_of
from swarm.errors import PolicyError, UsageError
from tests.command_line import tapestry
from tests.unit.charter import samples
from tests.unit.peers.cli.invoking import run_command

POLICY = """version = 2
{rule}
[[dataset]]
name = "laws"
files = ["*.txt"]
label = "{label}"
residency = "DE"
licence = "{licence}"
language = "de"
uses = ["shared-base"]
"""
MODEL_CONFIG = {
    "model_type": "llama",
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "vocab_size": 257,
}
USAGE_ERROR = 2


def make_corpus(folder: Path, *, label: str = "open", licence: str = "CC0-1.0", rule: str = "") -> Path:
    """Pack one small text into `folder`. `rule` is a further line for its data policy.

    Also check that the command warns, before it does any work, exactly if the text could never be shared.
    """
    data = folder.with_name(f"{folder.name}-text")
    data.mkdir()
    (data / "policy.toml").write_text(POLICY.format(label=label, licence=licence, rule=rule))
    (data / "a.txt").write_text("".join(f"Der Antrag {number} wird angenommen.\n" for number in range(400)))

    stderr = run_command("corpus", "pack", data, "--out", folder, "--name", folder.name).stderr

    before_any_work = stderr.partition("training a tokenizer")[0]
    was_warned = "`tapestry found --corpus` will refuse" in before_any_work
    is_shareable = label == "open" and licence != "unknown" and not rule
    assert was_warned == (not is_shareable)
    return folder


def write_new_charter(folder: Path, *options: object, code: int = 0) -> str:
    """Run `tapestry charter new` to write run.toml. Return its output, or its refusal, on one line."""
    (folder / "model.json").write_text(json.dumps(MODEL_CONFIG))
    run_options = ("--name", "r", "--region", "eu=DE", "--open", "--config", folder / "model.json")
    key_options = ("--founder", samples.ADA.peer_id, "--genesis", samples.PEERS[0].peer_id)
    output = tapestry("charter", "new", folder / "run.toml", *run_options, *key_options, *options, code=code)
    return " ".join(output.split())


def relabel(corpus: Path, label: str) -> None:
    policy = corpus / "policy.toml"
    policy.write_text(policy.read_text().replace('"open"', f'"{label}"'))


def test_charter_lists_the_shared_corpus(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path / "laws")
    manifest = read_manifest(corpus)

    write_new_charter(tmp_path, "--corpus", corpus, "--share")

    charter = files.read(tmp_path / "run.toml").charter
    (entry,) = charter.data.corpora
    assert entry.name == "laws"
    assert entry.tokens == manifest.tokens
    assert entry.licences == ("CC0-1.0",)
    assert charter.model.tokenizer_digest == manifest.tokenizer
    assert charter.needs == "0.12"  # the oldest release that can take part

    # The entry's digest covers every file but the list itself and the policy.
    file_names = {path.relative_to(corpus).as_posix() for path in corpus.rglob("*") if path.is_file()}
    encoded_contents, contents = load_contents(corpus, manifest)
    assert digest_of(encoded_contents) == entry.digest
    assert {file.name for file in contents.files} == file_names - {CONTENTS_NAME, "policy.toml"}
    assert entry.bytes == sum((corpus / file.name).stat().st_size for file in contents.files)

    summary = " ".join(tapestry("charter", "show", tmp_path / "run.toml").split())
    assert "corpus laws" in summary
    assert f"{manifest.tokens:,} tokens" in summary


def test_corpus_is_not_shared_without_the_share_option(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path / "laws")

    write_new_charter(tmp_path, "--corpus", corpus)

    assert files.read(tmp_path / "run.toml").charter.data.corpora == ()
    assert not (corpus / CONTENTS_NAME).exists()


@pytest.mark.parametrize(
    ("policy_settings", "options", "cause"),
    [
        ({"label": "controlled"}, (), "laws is labelled controlled, and only open text may be shared"),
        ({"licence": "unknown"}, (), "laws has no licence that lets it be passed on"),
        ({"licence": "MIT"}, ("--data-licence", "CC0-1.0"), "laws is under MIT, and the charter accepts CC0-1.0"),
        ({"rule": 'isolation = "confined"'}, (), "which nobody can demand of text that everybody has"),
    ],
)
def test_text_that_may_not_be_shared_is_refused(
    tmp_path: Path, policy_settings: dict[str, str], options: tuple[str, ...], cause: str
) -> None:
    corpus = make_corpus(tmp_path / "laws", **policy_settings)

    refusal = write_new_charter(tmp_path, "--corpus", corpus, "--share", *options, code=1)

    assert cause in refusal
    assert not (tmp_path / "run.toml").exists()


def test_a_label_that_was_made_stricter_after_packing_counts(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path / "laws")
    relabel(corpus, "sovereign")

    assert "is labelled sovereign" in write_new_charter(tmp_path, "--corpus", corpus, "--share", code=1)


def test_corpora_of_one_run_must_use_the_same_tokenizer(tmp_path: Path) -> None:
    first = make_corpus(tmp_path / "one")
    second = make_corpus(tmp_path / "two")
    (second / "tokenizer" / "tokenizer_config.json").write_text("{}")
    manifest = json.loads((second / "corpus.json").read_text())
    (second / "corpus.json").write_text(json.dumps(manifest | {"tokenizer": "a" * 64}))

    refusal = write_new_charter(tmp_path, "--corpus", first, "--corpus", second, "--share", code=USAGE_ERROR)

    assert "has other tokens than" in refusal


def test_share_needs_a_corpus_and_several_corpora_need_share(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path / "laws")

    without_corpus = write_new_charter(tmp_path, "--share", code=USAGE_ERROR)
    without_share = write_new_charter(tmp_path, "--corpus", corpus, "--corpus", corpus, code=USAGE_ERROR)

    assert "--share is for text that --corpus names" in without_corpus
    assert "several --corpus are for --share" in without_share


def test_content_digests_are_recomputed_when_a_file_changes(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path / "laws")
    manifest = read_manifest(corpus)
    original, contents = load_contents(corpus, manifest)
    unchanged, _ = load_contents(corpus, manifest)
    first_shards_files = contents.shards[0]
    shard_file = corpus / first_shards_files[0].name

    shard_file.write_bytes(b"\x01" + shard_file.read_bytes()[1:])
    changed, _ = load_contents(corpus, manifest)

    assert unchanged == original
    assert changed != original


def test_bootstrap_node_serves_only_corpora_in_the_charter(tmp_path: Path) -> None:
    listed = make_corpus(tmp_path / "one")
    unlisted = make_corpus(tmp_path / "two")
    entry = describe_for_charter(listed, accepted=())

    served = open_for_serving(listed, [entry])

    assert served.digest == entry.digest
    assert served.has_shard(0)
    with pytest.raises(UsageError, match=r"two is not a corpus that this run's charter names \(one\)"):
        open_for_serving(unlisted, [entry])


def test_bootstrap_node_does_not_serve_a_corpus_that_is_no_longer_open(tmp_path: Path) -> None:
    corpus = make_corpus(tmp_path / "laws")
    entry = describe_for_charter(corpus, accepted=())

    relabel(corpus, "private")

    with pytest.raises(PolicyError, match="only open text may be shared"):
        open_for_serving(corpus, [entry])
