"""`tapestry page` on folders. tests/processes/test_found.py has it on real peers, also by an invite."""

import json
from pathlib import Path

import pytest

from peers.running.state_folders import bootstrap_folder
from swarm.charter import files
from swarm.charter.signing import SignedCharter, run_id, sign_charter
from swarm.net.invite import Invite, encode
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, INVITE_NAME
from tests.processes.commands import run_in_process, run_json
from tests.simulation import MEMBER_KEYS, make_charter, with_timed_rounds
from tests.unit.peers.tools.page.sample_runs import peer_id

ADDRESS = f"/ip4/127.0.0.1/tcp/9/p2p/{peer_id(0)}"


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a charter, whose bootstrap node has not started yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    (folder := tmp_path / "run").mkdir()
    signed = sign_charter(SignedCharter(charter=with_timed_rounds(make_charter(1))), MEMBER_KEYS[0])
    files.write(folder / "charter.toml", signed)
    return folder


def shown(out: Path) -> dict[str, object]:
    return json.loads((out / "page.json").read_text())


def test_the_page_of_a_charters_folder_gets_the_invite_of_its_bootstrap_node(run: Path, tmp_path: Path) -> None:
    charter = files.read(run / "charter.toml").charter
    out = tmp_path / "www/run"
    made = run_json("page", run, "--out", out)
    assert made["round"] == 0
    assert "--invite" in made["warnings"][0]
    assert shown(out)["invite"] is None
    assert {path.name for path in out.iterdir()} == {"index.html", "credit.html", "page.json", "credit.json"}
    printed, typed = (encode(Invite(run_id(charter), (ADDRESS,) * count)) for count in (1, 2))
    bootstrap_folder(charter).mkdir(parents=True)
    (bootstrap_folder(charter) / INVITE_NAME).write_text(printed)
    assert not run_json("page", run, "--out", out)["warnings"]
    assert shown(out)["invite"] == printed
    run_json("page", run, "--out", out, "--invite", typed)
    assert shown(out)["invite"] == typed


def test_wrong_input_is_refused_with_a_remedy(run: Path, tmp_path: Path) -> None:
    (mine := tmp_path / "mine").mkdir()
    (mine / "index.html").write_text("my site")
    (blog := tmp_path / "blog").mkdir()
    (blog / "page.json").write_text("{}")
    out = ("--out", tmp_path / "out")
    cases = {
        "say where the page goes": (run,),
        "neither a folder with a charter.toml nor an invite": (mine, *out),
        "is no page of a run": (run, "--out", mine),
        "is a file": (run, "--out", mine / "index.html"),
        "leads to another run": (run, *out, "--invite", encode(Invite("ab" * 32, (ADDRESS,)))),
        "an empty folder of its own": (run, *out, "--state", run),
        "neither a port": (run, "--serve", "web"),
        "nor of the form": (run, "--serve", "http://127.0.0.1:0"),
        "would be overwritten": (run, "--out", blog),
        "is a file: give the page": (run, *out, "--state", blog / "page.json"),
    }
    for words, typed in cases.items():
        refused = run_in_process("page", *typed)
        assert refused.returncode == 2, refused.stderr
        assert words in refused.stderr, refused.stderr
    assert (mine / "index.html").read_text() == "my site"
    (run / BOOTSTRAP_KEY_NAME).touch()
    assert "this run has begun" in run_in_process("page", run, *out).stderr
