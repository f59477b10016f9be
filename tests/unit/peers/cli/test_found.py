"""`tapestry found` makes everything that a run needs, or nothing at all.

That is a folder for the run's server, with the signed charter, the initial weights, and the server's keys and passport
(its proof of admission), and beside that folder the founder's own key.
"""

import os
import re
import textwrap
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from peers.cli.governing import read_rules
from peers.machine.fit import hypothetical_peer
from peers.models.initial_state import initial_state
from peers.terminal.figures import format_size
from swarm.charter import files, passport
from swarm.charter.admission import Admitted, admit
from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id, verify_charter
from swarm.errors import StateError
from swarm.identity.key import Identity
from tests.command_line import tapestry
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_for_json
from tests.unit.peers.cli.sample_model import write_tiny_config

GROUP_AND_OTHER_PERMISSIONS = 0o077
CONSORTIUM = "--secure --member berlin=DE --member paris=FR --member madrid=ES"
SIZES = "--rounds 8 --inner-steps 10 --batch-size 1 --sequence-length 32"


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return write_tiny_config(tmp_path)


def found_argv(folder: Path | str) -> list[object]:
    return ["found", folder, "--name", "a run"]


def read_verified_charter(folder: Path) -> Charter:
    return verify_charter(files.read(folder / "charter.toml"))


def test_one_command_founds_an_open_run(tmp_path: Path, config: Path) -> None:
    folder = tmp_path / "my run"

    report = run_for_json(*found_argv(folder), "--config", config, "--open")

    charter = read_verified_charter(folder)
    assert report["run_id"] == run_id(charter)
    assert report["parameters"] == charter.model.parameters
    assert report["next"] == f"tapestry bootstrap --stay --charter '{folder}/charter.toml'"
    assert charter.admission.kind == "open"
    assert charter.quorum.kind == "committee"
    assert charter.weights.policy == "tokens"
    assert charter.reduce.verified
    assert not charter.aggregation.checked

    # The server's passport outlasts the charter, because an amendment may extend the run.
    server = charter.genesis.peers[0]
    servers_passport = passport.decode((folder / "bootstrap.passport").read_bytes())
    for now_s in (charter.run.expires - 1, charter.run.expires + 10**8):
        assert isinstance(admit(servers_passport, server, charter, run_id(charter), now_s), Admitted)

    # The founder's key is outside the folder that goes to the server, and all keys are private.
    founders_key = Path(report["identity"])
    servers_keys = list(folder.glob("*.key"))
    assert charter.founders.keys == (Identity.load(founders_key).peer_id,)
    assert charter.founders.opening_key == Identity.load(folder / "opening.key").peer_id
    assert founders_key.parent == tmp_path
    assert {key.name for key in servers_keys} == {"bootstrap.key", "opening.key"}
    for key in (founders_key, *servers_keys):
        assert key.stat().st_mode & GROUP_AND_OTHER_PERMISSIONS == 0


@pytest.mark.parametrize(
    ("options", "topics"),
    [
        pytest.param("--config model.json --public --tflops 10", "plan end costs public votes key server", id="alone"),
        pytest.param(f"--config model.json {CONSORTIUM} {SIZES}", "plan end members updates votes", id="consortium"),
        pytest.param("--adopt net.safetensors --open", "loop rounds end public key server", id="own model"),
    ],
)
def test_the_overview_takes_about_a_dozen_rows_and_ends_with_the_next_step(
    config: Path, monkeypatch: pytest.MonkeyPatch, options: str, topics: str
) -> None:
    monkeypatch.chdir(config.parent)
    save_file({"weight": np.ones(8, dtype=np.float32)}, "net.safetensors")

    lines = tapestry(*found_argv("run"), *options.split()).splitlines()

    rows = [row for line in lines if not line.startswith("warning: ") for row in textwrap.wrap(line, 80)]
    assert len(rows) <= 13
    assert set(topics.split()) <= {line.split()[0] for line in lines}
    assert lines[-1] == "tapestry bootstrap --stay --charter run/charter.toml"


@pytest.mark.parametrize(
    ("options", "shortest_s", "longest_s"),
    [
        ("--open", 2, 16),
        ("--open --round-seconds 3", 3, 3),
        (f"{CONSORTIUM} --rounds 20", 0, 0),
        ("--open --mode gradient", 0, 0),
        ("--member berlin=DE --member bonn=DE", 2, 16),
    ],
)
def test_own_loops_may_extend_their_rounds_unless_these_need_one_length(
    tmp_path: Path, options: str, shortest_s: float, longest_s: float
) -> None:
    save_file({"weight": np.ones(8, dtype=np.float32)}, tmp_path / "net.safetensors")

    tapestry(*found_argv(tmp_path / "run"), "--adopt", tmp_path / "net.safetensors", *options.split())

    training = files.read(tmp_path / "run" / "charter.toml").charter.training
    assert (training.round_seconds, training.longest_round_s) == (shortest_s, longest_s)


@pytest.mark.parametrize("verbosity", [(), ("--verbose",)], ids=["overview", "verbose"])
def test_planned_rounds_are_said_not_to_stop_the_peers(
    tmp_path: Path, config: Path, verbosity: tuple[str, ...]
) -> None:
    options = ("--config", config, *CONSORTIUM.split(), *SIZES.split(), *verbosity)

    output = tapestry(*found_argv(tmp_path / "run"), *options)

    assert "training goes on past round 8 until `tapestry run finish`" in output
    assert "join --max-rounds 8" in output
    # All sizes are given, so the machines' speed is neither known nor needed.
    assert "--tflops" not in output
    assert "TFLOP/s" not in output


def test_found_states_the_same_memory_as_the_page_and_as_a_peer_on_a_cpu(tmp_path: Path, config: Path) -> None:
    output = tapestry(*found_argv(tmp_path / "run"), "--config", config, "--public")
    tapestry("page", tmp_path / "run", "--out", tmp_path / "site")

    page = (tmp_path / "site/index.html").read_text()
    on_cpu = hypothetical_peer(gpu_gb=0, memory_gb=16).needs(read_verified_charter(tmp_path / "run"))
    cpu_memory = format_size(on_cpu.memory_bytes)
    ((gpu, memory),) = re.findall(rf"a PC +(.+) on a GPU and (.+) of memory, or {cpu_memory} with only a CPU", output)
    assert f"{gpu} on a GPU, {memory} of memory" in page
    assert f"A CPU alone takes about {cpu_memory}" in page


def test_initial_weights_match_the_charter_with_another_chunk_size(
    tmp_path: Path, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The weights are hashed chunk by chunk, so their digest depends on the chunk size.
    monkeypatch.setattr("peers.founding.presets.usual_chunk_elements", lambda _: 1024)

    tapestry(*found_argv(tmp_path / "run"), "--config", config)

    charter = read_verified_charter(tmp_path / "run")
    rebuilt = initial_state(charter.model.config_json, seed=0, outer=charter.outer, reduce=charter.reduce)
    assert charter.reduce.chunk_elements == 1024
    assert charter.model.state_digest == rebuilt.state_digest


def test_found_uses_the_founders_existing_key(tmp_path: Path, config: Path) -> None:
    founder = Identity.generate()
    founder.save(tmp_path / "mine.key")

    options = ("--config", config, "--identity", tmp_path / "mine.key", "--verbose")
    output = tapestry(*found_argv(tmp_path / "run"), *options)

    charter = read_verified_charter(tmp_path / "run")
    assert charter.admission.kind == "member"
    assert [member.key for member in charter.members] == [founder.peer_id]
    assert "the run ends after 90 days, on 20" in output
    assert " kB each way a round, under 1 s at " in output
    assert output.splitlines()[-1] == f"tapestry bootstrap --stay --charter {tmp_path}/run/charter.toml"
    assert sorted(os.listdir(tmp_path)) == ["mine.key", "model.json", "run"]


def test_bad_paths_and_a_bad_config_leave_nothing_behind(tmp_path: Path, config: Path) -> None:
    folder = tmp_path / "run"
    config.write_text("{")

    assert "does not exist" in expect_usage_error(*found_argv(tmp_path / "none" / "run"))
    assert "exists already" in expect_usage_error(*found_argv(config))
    assert "does not exist" in expect_usage_error(*found_argv(folder), "--config", tmp_path / "none.json")
    assert "does not exist" in expect_usage_error(*found_argv(folder), "--identity", tmp_path / "none.key")
    assert "is not JSON" in expect_refusal(*found_argv(folder), "--config", config)
    assert list(tmp_path.iterdir()) == [config]


def test_a_full_disk_leaves_nothing_behind(tmp_path: Path, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_with_full_disk(*_: object) -> None:
        raise StateError("cannot write the initial weights: No space left on device")

    monkeypatch.setattr("peers.models.initial_state_file.InitialStateWriter.finish", fail_with_full_disk)

    assert "No space left" in expect_refusal(*found_argv(tmp_path / "run"), "--config", config)
    assert list(tmp_path.iterdir()) == [config]


def test_a_public_run_is_an_open_one_in_which_volunteers_do_not_vote(tmp_path: Path, config: Path) -> None:
    folder = tmp_path / "run"
    assert "not both" in expect_usage_error(*found_argv(folder), "--open", "--public")
    assert "leave out --public" in expect_usage_error(*found_argv(folder), "--public", "--member", "a=DE")

    output = tapestry(*found_argv(folder), "--config", config, "--public")

    charter = read_verified_charter(folder)
    assert (charter.admission.kind, charter.admission.volunteers, charter.needs) == ("open", "train", "0.12")
    assert "tapestry run trust" in output
    assert "nothing caps the weight" in output, "it has no corpus"
    assert "only admitted peers vote and lead" in tapestry("charter", "show", folder / "charter.toml")


def test_founder_of_an_open_run_amends_the_round_length_and_revokes_a_volunteer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without a config, the command chooses a model that fits the given GPU, and gives advice.
    monkeypatch.chdir(tmp_path)
    options = ("--open", "--gpu-gb", 1.12, "--round-seconds", 7, "--contact", "Ada", "--verbose")
    output = tapestry(*found_argv("run"), *options)
    assert "keep all votes from strangers" in output
    assert "of memory" in output
    assert "no GPU" in output
    assert "help little" not in output

    # The founder's signature alone is enough for an amendment and for a revocation.
    charter_file = Path("run/charter.toml")
    edited = charter_file.read_text().replace("round_seconds = 7", "round_seconds = 9").replace('"Ada"', '"Bo"')
    Path("new.toml").write_text(edited)
    volunteer = Identity.generate()
    as_founder = ("--charter", charter_file, "--identity", "run-founder.key")
    tapestry(
        "charter", "amend", "new", "amendment.json", "--charter", charter_file, "--to", "new.toml", "--reason", "slower"
    )
    tapestry("charter", "amend", "sign", "amendment.json", *as_founder)
    tapestry("passport", "revoke", "revocation.json", *as_founder, "--member", volunteer.peer_id, "--reason", "noise")

    rules = read_rules(charter_file, [Path("amendment.json"), Path("revocation.json")])
    assert rules.charter.training.round_seconds == 9
    assert rules.charter.run.contact == "Bo"
    volunteers_passport = passport.volunteer(volunteer, rules.charter, "DE", expires_s=2, now_s=1, run=rules.run_id)
    assert rules.revoked.withdraws(volunteers_passport)


def test_public_page_texts_are_signed_with_the_charter(tmp_path: Path, config: Path) -> None:
    url = "https://example.org:8443/a/b.git@v1"
    texts = ("--description", "<b>Für\r\nalle</b> [/x]\n", "--contact", "Ada", "--install-from", f"git+{url}")

    tapestry(*found_argv(tmp_path / "run"), "--config", config, *texts)

    run = read_verified_charter(tmp_path / "run").run
    assert run.description == "<b>Für alle</b> [/x]"
    assert run.contact == "Ada"
    assert run.install_from == url
    assert run.description in tapestry("charter", "show", tmp_path / "run/charter.toml")


@pytest.mark.parametrize(
    ("option", "text"),
    [
        pytest.param("--description", "x" * 1001, id="too long"),
        pytest.param("--contact", "a\x1b[2J", id="terminal escape"),
        pytest.param("--install-from", "https://a.org/b;ls", id="shell syntax"),
        pytest.param("--install-from", "https://me:pw@a.org/b", id="password"),
        pytest.param("--install-from", "http://a.org/b", id="unencrypted"),
        pytest.param("--install-from", "b", id="no URL"),
        pytest.param("--page", "javascript:alert(1)", id="no web address"),
    ],
)
def test_a_bad_text_for_the_page_is_refused(tmp_path: Path, config: Path, option: str, text: str) -> None:
    assert option in expect_refusal(*found_argv(tmp_path / "run"), "--config", config, option, text)


@pytest.mark.parametrize(
    ("options", "is_warned"),
    [
        ("--inner-steps 7", True),
        ("--inner-steps 7 --member ada=DE --member bo=DE", True),
        ("--inner-steps 7 --member ada=DE --member bo=DE --rounds 5", False),
        ("--inner-steps 7 --mode gradient", False),
        ("", False),
    ],
)
def test_own_model_warns_if_inner_steps_do_not_end_its_rounds(tmp_path: Path, options: str, is_warned: bool) -> None:
    weights = tmp_path / "net.safetensors"
    save_file({"weight": np.ones(8, dtype=np.float32)}, weights)

    output = tapestry("found", tmp_path / "run", "--name", "net", "--adopt", weights, *options.split())

    assert ("warning: --inner-steps does not" in output) == is_warned
