"""`tapestry found --adopt`, which founds a run that continues to train an existing model.

Each test runs in a fresh folder that holds `model`, a tiny GPT-2 with 64 positions, and three packed corpora: `de`
(4,000 tokens) and `en` (1,000 tokens) in that model's tokens, and `other`, which was packed without its tokenizer.
`--corpus` names new text, and `--replay` text that is mixed in so that the model does not forget what it knew.
"""

import json
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest

from peers.cli.run.set_ import read_corpus, with_corpus
from peers.data.chat import ChatTemplate
from peers.data.chat.source import read_source
from peers.data.locations import find_location
from peers.data.shards.layout import Shard
from peers.data.shards.text import shard_documents
from peers.data.tokenizer import tokenizer_digest_of
from peers.founding.turn_end import prepare_tokenizer
from peers.models.files import files_of, licence_in
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.corpora import model_files
from swarm.errors import UsageError
from swarm.identity.key import Identity
from tests.command_line import tapestry
from tests.unit.peers.models.architectures import BOS, EOS, TINY_CONFIGS, write_tiny_checkpoint
from tests.unit.peers.models.chat_tokenizers import CHATML, add_chat_template

FOUND_COMMAND = ("found", "run", "--name", "x", "--open")
DOCUMENT_TOKENS = 10
"""Each document, such as "en words", has eight bytes between BOS and EOS."""


def pack_corpus(folder: Path, name: str, documents: int, *options: object) -> None:
    texts = folder / "texts" / name
    texts.mkdir(parents=True)
    (texts / "a.jsonl").write_text(f'{{"text": "{name} words"}}\n' * documents)
    tapestry("corpus", "pack", texts, "--out", folder / name, "--licence", "CC0-1.0", *options)


@pytest.fixture(scope="module")
def model_and_corpora(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("found")
    model = write_tiny_checkpoint("gpt2", folder / "model")
    pack_corpus(folder, "de", 400, "--tokenizer", model)
    pack_corpus(folder, "en", 100, "--tokenizer", model)
    pack_corpus(folder, "other", 100)
    return folder


@pytest.fixture(autouse=True)
def work_in_a_copy(model_and_corpora: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(model_and_corpora, tmp_path / "here"))


def found_run(options: str) -> dict[str, Any]:
    """Found a run in the folder `run`, and return the command's JSON report."""
    return json.loads(tapestry(*FOUND_COMMAND, *options.split(), "--json"))


def read_charter(path: str | Path = "run/charter.toml") -> Charter:
    return files.read(Path(path)).charter


def test_packed_documents_begin_with_bos_and_decode_without_it() -> None:
    documents = Shard(Path("en/shard-0-000000")).tokens_T.reshape(100, DOCUMENT_TOKENS)

    assert set(documents[:, 0]) == {BOS}
    assert set(documents[:, -1]) == {EOS}
    assert set(shard_documents(Path("en/shard-0-000000.tokens.bin"))) == {"en words"}


@pytest.mark.parametrize(
    ("options", "shares", "warning_count"),
    [
        pytest.param("--corpus de --corpus en", [0.8, 0.2], 1, id="by size"),
        pytest.param("--corpus de --replay en", [0.75, 0.25], 0, id="a quarter for replay"),
        pytest.param("--corpus de --replay en=5%", [0.95, 0.05], 0, id="typed percentage"),
        pytest.param("--replay en", [0.25], 1, id="beside the peers' own text, which repeats so short a corpus"),
        pytest.param("--corpus de/=0,7 --corpus en=30", [0.7, 0.3], 1, id="other spellings"),
    ],
)
def test_each_corpus_has_a_share(options: str, shares: list[float], warning_count: int) -> None:
    """Without --replay, the founder is warned that the model will forget."""
    report = found_run(f"--adopt model {options}")

    assert [corpus.share for corpus in read_charter().data.corpora] == pytest.approx(shares)
    assert len(report["warnings"]) == warning_count


def test_a_private_consortium_needs_no_other_corpus_than_replay() -> None:
    members = "--member a=DE --member b=FR --member c=ES --epsilon 8"

    output = tapestry("found", "run", "--name", "x", *f"{members} --adopt model --replay en".split())

    assert "will forget" not in output
    assert [(corpus.name, corpus.share, corpus.replay) for corpus in read_charter().data.corpora] == [
        ("en", 0.25, True)
    ]


def test_amendments_keep_the_share_of_replay_unless_they_name_it() -> None:
    found_run("--adopt model --replay en")
    charter = read_charter()

    def amend(option: str, typed: str) -> dict[str, tuple[float, bool]]:
        nonlocal charter
        charter = with_corpus(charter, read_corpus(Path(typed), option))
        return {corpus.name: (round(corpus.share, 6), corpus.replay) for corpus in charter.data.corpora}

    assert amend("--corpus", "de") == {"de": (0.75, False), "en": (0.25, True)}
    assert amend("--corpus", "en=10%") == {"de": (0.9, False), "en": (0.1, True)}
    with pytest.raises(UsageError, match="only text of peers that bring none"):
        amend("--replay", "de=5%")


def test_a_run_of_an_earlier_release_adopts_replay_by_naming_one_of_its_corpora() -> None:
    found_run("--adopt model --corpus de --corpus en=25%")

    charter = with_corpus(read_charter(), read_corpus(Path("en"), "--replay"))

    assert [(corpus.name, corpus.share, corpus.replay) for corpus in charter.data.corpora] == [
        ("de", 0.75, False),
        ("en", 0.25, True),
    ]


def test_the_new_text_decides_the_length_of_the_run() -> None:
    report = found_run("--adopt model --corpus de --replay en=60%")

    # Two epochs of `de` are 8,000 tokens. If those are 40 %, then `en` has to supply 12,000.
    assert [corpus["epochs"] for corpus in report["recipe"]["corpora"]] == pytest.approx([2, 12])


def test_the_command_that_pack_suggests_founds_a_run(tmp_path: Path) -> None:
    text = tmp_path / "text"
    text.mkdir()
    (text / "a.txt").write_text("ein Satz\n" * 100)
    options = ("--out", tmp_path / "my corpus", "--licence", "MIT", "--tokenizer", "model")

    command = tapestry("corpus", "pack", text, *options).splitlines()[-1]
    output = tapestry(*shlex.split(command)[1:])

    assert "from    model" in output
    assert "gets the model and the text" in output


def test_hyperparameters_are_printed_with_their_warnings() -> None:
    options = "--adopt model --corpus de --tokens 20k --inner-lr 0.002 --batch-size 3 --verbose"

    output = tapestry(*FOUND_COMMAND, *options.split())

    assert "continue model (licence apache-2.0)" in output
    assert "3 x 64 = 192 tokens" in output
    assert "last 4,000 tokens" in output
    # There is no replay, the corpus is small, and the learning rate is high.
    assert "will forget" in output
    assert "repeated for 5.0 epochs" in output
    assert "can wreck" in output


@pytest.mark.parametrize(
    ("options", "exit_code", "remedy"),
    [
        ("--adopt model --corpus other", 2, "pack their text with `tapestry corpus pack --tokenizer model`"),
        ("--adopt model --corpus de=80% --replay en=30%", 2, "add up to 110%"),
        ("--adopt model --corpus de=half", 2, "write DIR=25%"),
        ("--adopt model --replay en=100%", 1, "below 100%"),
        ("--adopt model --sequence-length 65", 1, "give --sequence-length 64 or less"),
        ("--adopt model --inner-lr 0", 1, "--inner-lr"),
        ("--adopt model/model.safetensors", 2, "give the model's whole folder"),
        ("--adopt modle", 2, "give a folder, or a Hugging Face id"),
        ("--adopt model --config model/config.json", 2, "either --config or --adopt"),
        ("--config mpt.json --sequence-length 65", 1, "give --sequence-length 64 or less"),
        ("--config bert.json", 1, "no causal language model"),
        ("--config uneven_heads.json", 1, "forward pass fails"),
    ],
)
def test_impossible_options_are_refused_with_a_remedy(options: str, exit_code: int, remedy: str) -> None:
    bert = TINY_CONFIGS["gpt_neox"] | {"model_type": "bert"}
    uneven_heads = TINY_CONFIGS["qwen3"] | {"model_type": "qwen3", "num_key_value_heads": 3}
    mpt = {"model_type": "mpt", "vocab_size": 256, "d_model": 16, "n_heads": 2, "n_layers": 1, "max_seq_len": 64}
    Path("bert.json").write_text(json.dumps(bert))
    Path("uneven_heads.json").write_text(json.dumps(uneven_heads))
    Path("mpt.json").write_text(json.dumps(mpt))
    files_before = set(Path().iterdir())

    error = tapestry(*FOUND_COMMAND, *options.split(), code=exit_code)

    assert remedy in error
    assert set(Path().iterdir()) == files_before


def test_a_config_takes_the_tokens_of_the_corpus() -> None:
    config = TINY_CONFIGS["llama"] | {"model_type": "llama", "vocab_size": 100_352, "pad_token_id": 100_277}
    Path("model.json").write_text(json.dumps(config))

    (warning,) = found_run("--config model.json --corpus de --tokens 8000")["warnings"]

    assert "a new model of this size needs" in warning
    run_config = json.loads(read_charter().model.config_json)
    assert run_config["vocab_size"] == 256 + 2, "the bytes, BOS and EOS"
    assert run_config["pad_token_id"] is None
    assert run_config["bos_token_id"] == BOS


@pytest.mark.parametrize("corpus_moves_too", [False, True])
def test_the_corpus_is_found_after_the_run_has_moved(corpus_moves_too: bool, tmp_path: Path) -> None:
    found_run("--adopt model --corpus de")
    corpus = Path.cwd() / "de"
    shutil.move("run", tmp_path)
    if corpus_moves_too:
        corpus = corpus.rename(tmp_path / "de")

    charter_path = tmp_path / "run/charter.toml"
    assert find_location(charter_path, read_charter(charter_path).data.corpora[0].digest) == corpus


@pytest.mark.parametrize(("rate_option", "rate"), [((), 3e-5), (("--inner-lr", 0.002), 0.002)])
def test_charter_new_takes_the_safe_rate_unless_one_is_typed(rate_option: tuple[object, ...], rate: float) -> None:
    key = Identity.generate().peer_id
    run_options = ("--open", "--name", "x", "--region", "eu=DE", "--founder", key, "--genesis", key)

    tapestry("charter", "new", "run.toml", "--adopt", "model", *run_options, "--sequence-length", 32, *rate_option)

    charter = read_charter("run.toml")
    assert charter.training.inner_lr == rate
    assert charter.outer.lr == 1.0
    assert charter.needs == "0.12", "the oldest release that can join"


@pytest.mark.parametrize(
    ("card", "licence"),
    [
        pytest.param(b"\xef\xbb\xbf---\r\nlicense: mit\r\n---\r\n", "mit", id="written on Windows"),
        pytest.param(b"---\nlicense: other\nlicense_name: 'qwen'\n---\n", "qwen", id="custom licence"),
        pytest.param(b"---\nlicense:\n- mit\n- gemma\n---\n", "mit AND gemma", id="several"),
        pytest.param(b"---\nlicense: [\n---\n", "", id="invalid YAML"),
        pytest.param(b"# A card\nlicense: mit\n", "", id="no front matter"),
    ],
)
def test_the_licence_is_read_from_the_model_card(card: bytes, licence: str) -> None:
    assert licence_in(card) == licence


def test_a_given_chat_template_becomes_a_model_file() -> None:
    template = (add_chat_template(Path("texts")) / "chat_template.jinja").read_text()
    assert template != read_source(Path("model")).template

    found_run("--adopt model --lora 2 --chat-template texts/chat_template.jinja")

    # A peer unpacks the model's files from the file of initial weights, and finds the template among them.
    model = read_charter().model
    Path("state").mkdir()
    model_files.unpack(Path("run/charter.state0.safetensors"), model.files_digest, Path("state"))
    unpacked = files_of(Path("state"), model)
    assert unpacked is not None
    assert tokenizer_digest_of(unpacked) == model.tokenizer_digest
    assert read_source(unpacked).template == template

    # The model stops generating at the end of a turn, and still at EOS.
    stop_tokens = json.loads((unpacked / "generation_config.json").read_bytes())["eos_token_id"]
    assert ChatTemplate(unpacked).end_of_turn() in stop_tokens
    assert EOS in stop_tokens

    # Combining the original model with that template again gives the run's tokenizer.
    with prepare_tokenizer(Path("model"), unpacked) as combined:
        assert tokenizer_digest_of(combined) == model.tokenizer_digest


@pytest.mark.parametrize(
    ("template", "options", "cause"),
    [
        pytest.param(CHATML, "--adopt model", "could never stop", id="the model has no token to end a turn"),
        pytest.param("{% for %}", "--adopt model", "no valid Jinja in its line 1", id="invalid"),
        pytest.param(" ", "--adopt model", "has no chat template", id="blank"),
        pytest.param(CHATML, "--corpus de", "folder or id in --adopt", id="no adopted model"),
    ],
)
def test_unusable_chat_template_is_refused(template: str, options: str, cause: str) -> None:
    Path("t.jinja").write_text(template)

    error = tapestry(*FOUND_COMMAND, *options.split(), "--chat-template", "t.jinja", code=2)

    assert cause in " ".join(error.split())
    assert not Path("run").exists()
