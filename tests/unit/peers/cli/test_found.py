"""`tapestry found` as a person types it: it makes everything that a run needs, or nothing at all."""

import json
import os
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.cli.governing import read_rules
from peers.models.initial_state import initial_state
from swarm.charter import files, passport
from swarm.charter.admission import Admitted, admit
from swarm.charter.signing import run_id, verify_charter
from swarm.errors import StateError
from swarm.identity.key import Identity

TINY = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
}


@pytest.fixture
def config(tmp_path: Path) -> Path:
    (tmp_path / "model.json").write_text(json.dumps(TINY))
    return tmp_path / "model.json"


def _found(folder: Path, *words: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, ["found", str(folder), "--name", "a run", *map(str, words)])
    assert result.exit_code == code, result.output
    if code:
        assert result.stderr.startswith("tapestry: ")
        assert result.stderr.count("\n") == 1
    return result.stderr if code else result.stdout


def test_one_command_founds_an_open_run(tmp_path: Path, config: Path) -> None:
    printed = json.loads(_found(tmp_path / "my run", "--config", config, "--open", "--json"))
    charter = verify_charter(files.read(tmp_path / "my run" / "charter.toml"))
    assert printed["run_id"] == run_id(charter)
    assert printed["parameters"] == charter.model.parameters
    assert printed["next"] == f"tapestry bootstrap --stay --charter '{tmp_path}/my run/charter.toml'"
    assert charter.admission.kind == "open"
    assert (charter.quorum.kind, charter.weights.policy) == ("committee", "tokens")
    of_node = passport.decode((tmp_path / "my run" / "bootstrap.passport").read_bytes())
    for now_s in (charter.run.expires - 1, charter.run.expires + 10**8):  # an amendment may extend the run
        assert isinstance(admit(of_node, charter.genesis.peers[0], charter, run_id(charter), now_s), Admitted)
    key = Path(printed["identity"])
    assert Identity.load(key).peer_id in charter.founders.keys
    assert key.parent == tmp_path, "a founder's key never lies where a node runs"
    kept = {path.name: path.stat().st_mode & 0o077 for path in (tmp_path / "my run").glob("*.key")} | {
        "": key.stat().st_mode & 0o077
    }
    assert kept == {"bootstrap.key": 0, "opening.key": 0, "": 0}


def test_initial_weights_match_the_charter_with_another_chunk_size(
    tmp_path: Path, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.founding.presets.usual_chunk_elements", lambda _: 1024)
    _found(tmp_path / "run", "--config", config)
    charter = files.read(tmp_path / "run" / "charter.toml").charter
    made = initial_state(charter.model.config_json, 0, charter.outer, charter.reduce)
    assert (charter.reduce.chunk_elements, charter.model.state_digest) == (1024, made.state_digest)


def test_found_uses_the_founders_existing_key(tmp_path: Path, config: Path) -> None:
    mine = Identity.generate()
    mine.save(tmp_path / "mine.key")
    printed = _found(tmp_path / "run", "--config", config, "--identity", tmp_path / "mine.key")
    charter = verify_charter(files.read(tmp_path / "run" / "charter.toml"))
    assert charter.admission.kind == "member"
    assert [member.key for member in charter.members] == [mine.peer_id]
    assert "the run ends after 90 days, on 20" in printed
    assert " kB each way a round, under 1 s at " in printed
    assert printed.splitlines()[-1] == f"tapestry bootstrap --stay --charter {tmp_path}/run/charter.toml"
    assert sorted(os.listdir(tmp_path)) == ["mine.key", "model.json", "run"]


def test_failed_found_leaves_nothing_behind(tmp_path: Path, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = sorted(os.listdir(tmp_path))
    assert "does not exist" in _found(tmp_path / "none" / "run", code=2)
    assert "exists already" in _found(config, code=2)
    assert "does not exist" in _found(tmp_path / "run", "--config", tmp_path / "no.json", code=2)
    assert "does not exist" in _found(tmp_path / "run", "--identity", tmp_path / "no.key", code=2)
    config.write_text("{")
    assert "is not JSON" in _found(tmp_path / "run", "--config", config, code=1)
    config.write_text(json.dumps(TINY))

    def refuse(*_: object) -> None:
        raise StateError("cannot write state 0: No space left on device")

    monkeypatch.setattr("peers.models.initial_state_file.InitialStateWriter.finish", refuse)
    assert "No space left" in _found(tmp_path / "run", "--config", config, code=1)
    assert sorted(os.listdir(tmp_path)) == before


def test_founder_of_an_open_run_amends_the_round_length_and_revokes_a_volunteer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    output = _found(Path("run"), "--open", "--gpu-gb", 1.12, "--round-seconds", 7, "--contact", "Ada")
    assert "keep all votes from strangers" in output
    assert "of memory" in output
    assert "no GPU" in output
    assert "help little" not in output
    text = Path("run/charter.toml").read_text()
    Path("new.toml").write_text(text.replace("round_seconds = 7", "round_seconds = 9").replace('"Ada"', '"Bo"'))
    volunteer = Identity.generate()
    ours = "--charter run/charter.toml"
    key = "--identity run-founder.key"
    for line in (
        f"charter amend new a.json {ours} --to new.toml --reason slower",
        f"charter amend sign a.json {ours} {key}",
        f"passport revoke r.json {ours} {key} --member {volunteer.peer_id} --reason noise",
    ):
        result = CliRunner().invoke(app, line.split())
        assert result.exit_code == 0, result.output
    rules = read_rules(Path("run/charter.toml"), [Path("a.json"), Path("r.json")])
    assert (rules.charter.training.round_seconds, rules.charter.run.contact) == (9, "Bo")
    assert rules.revoked.withdraws(passport.volunteer(volunteer, rules.charter, "DE", 2, 1, run=rules.run_id))


def test_charter_new_uses_timed_rounds_only_when_asked(tmp_path: Path, config: Path) -> None:
    ada, bo, peer = (Identity.generate().peer_id for _ in range(3))
    usual = f"--name x --region eu=DE --founder {ada} --member a={ada} --genesis a={peer} --config {config}"

    def new(name: str, words: str) -> str:
        return CliRunner().invoke(app, f"charter new {tmp_path / name} {usual} {words}".split()).output

    new("steps", "--quorum committee")
    new("waits", "--round-seconds 30 --wait")
    for name, due in (("steps", "steps"), ("waits", "seconds")):
        charter = files.read(tmp_path / name).charter
        assert (charter.training.due, charter.training.waits, charter.needs) == (due, True, "0.10")
    assert "witness" not in new("one", "--round-seconds 30")
    assert "add a witness" in new("two", f"--round-seconds 30 --member b={bo}")
    for name, kind in (("one", "committee"), ("two", "majority")):
        charter = files.read(tmp_path / name).charter
        assert (charter.quorum.kind, charter.weights.policy, charter.training.round_seconds) == (kind, "tokens", 30)


def test_public_page_texts_are_signed_with_the_charter(tmp_path: Path, config: Path) -> None:
    url = "https://example.org:8443/a/b.git@v1"
    about = ("--description", "<b>Für\r\nalle</b> [/x]\n", "--contact", "Ada", "--install-from", f"git+{url}")
    _found(tmp_path / "run", "--config", config, *about)
    run = verify_charter(files.read(tmp_path / "run/charter.toml")).run
    assert (run.description, run.contact, run.install_from) == ("<b>Für alle</b> [/x]", "Ada", url)
    assert run.description in CliRunner().invoke(app, ["charter", "show", str(tmp_path / "run/charter.toml")]).stdout


@pytest.mark.parametrize(
    ("option", "text"),
    [
        pytest.param("--description", "x" * 1001, id="long"),
        ("--contact", "a\x1b[2J"),
        *(("--install-from", url) for url in ("https://a.org/b;ls", "https://me:pw@a.org/b", "http://a.org/b", "b")),
    ],
)
def test_a_bad_text_for_the_page_is_refused(tmp_path: Path, config: Path, option: str, text: str) -> None:
    assert option in _found(tmp_path / "run", "--config", config, option, text, code=1)
