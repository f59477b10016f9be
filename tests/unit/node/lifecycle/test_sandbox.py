"""A node process, which has the network, and its children can open the node's own files but not the training data.

The node is confined with Landlock, Linux's access control for files. `sandbox.build` makes the *ruleset* for that.
"""

import json
import stat
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from swarm.errors import PolicyError
from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.export_log import log_folder
from swarm.node.lifecycle.spawn import NodeProcess
from swarm.sandbox import landlock, levels
from tests.needs import NEEDS_LANDLOCK
from tests.plugins import EXAMPLES

# Each script defines a dict of accesses, and this ending prints the outcome of each as JSON.
PRINT_OUTCOMES = """
outcomes = {}
for name, access in accesses.items():
    try:
        access()
        outcomes[name] = "done"
    except (OSError, subprocess.CalledProcessError) as error:
        outcomes[name] = type(error).__name__
print(json.dumps(outcomes))
"""
ACCESS_FILES = """
import json, multiprocessing, os, subprocess, sys, tempfile
data_file, state_folder, key_file, export_log = sys.argv[1:]
accesses = {
    "read the data": lambda: open(data_file).close(),
    "list the data": lambda: os.listdir(os.path.dirname(data_file)),
    "write the data": lambda: open(data_file, "w").close(),
    "read the data in a child": lambda: subprocess.run(["cat", data_file], capture_output=True, check=True),
    "read the key": lambda: open(key_file).close(),
    "write the key": lambda: open(key_file, "w").close(),
    "read the log of exports": lambda: os.listdir(export_log),
    "make state folders": lambda: os.makedirs(state_folder + "/records/1"),
    "move a state folder": lambda: os.rename(state_folder + "/records/1", state_folder + "/moved"),
    "make a temporary folder": tempfile.mkdtemp,
    "make a lock in shared memory": multiprocessing.Lock,
}
"""
OUTCOMES_IN_THE_SANDBOX = {
    "read the data": "PermissionError",
    "list the data": "PermissionError",
    "write the data": "PermissionError",
    "read the data in a child": "CalledProcessError",
    "read the key": "done",
    "write the key": "PermissionError",
    "read the log of exports": "done",
    "make state folders": "done",
    "move a state folder": "done",
    "make a temporary folder": "done",
    "make a lock in shared memory": "done",
}
ACCESS_DATA_THROUGH_PROC = """
import json, os, subprocess, sys
pid, data_file = sys.argv[1:]
accesses = {
    "working folder": lambda: os.listdir(f"/proc/{pid}/cwd/"),
    "root": lambda: open(f"/proc/{pid}/root{data_file}", "rb").read(1),
    "descriptor": lambda: open(f"/proc/{pid}/fd/0", "rb").read(1),
    "memory": lambda: open(f"/proc/{pid}/mem", "rb").close(),
}
"""
LOAD_PLUGIN = """
import json, os, subprocess, sys
from swarm.charter.plugins import find_outer
project = sys.argv[2]
accesses = {
    "load the plug-in": lambda: find_outer("own_lion"),
    "list the project": lambda: os.listdir(project),
    "list the package": lambda: os.listdir(project + "/research"),
    "read the project's data": lambda: open(project + "/data.txt").close(),
    "read the package's data": lambda: open(project + "/research/folder.py/data.txt").close(),
    "read other code": lambda: open(project + "/train.py").close(),
}
"""


class PeerFiles:
    """A peer's data, state, key and temporary folder, each in a folder of its own."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.data = root / "data"
        self.state = root / "state"
        self.temporary = root / "temporary"
        self.data_file = self.data / "a.txt"
        self.key_file = root / "credentials" / "key"
        for folder in (self.data, self.state, self.temporary, self.key_file.parent):
            folder.mkdir()
        self.data_file.write_text("private")
        self.key_file.write_text("key")
        self.config = NodeConfig(join=(), state=str(self.state), identity=str(self.key_file))

    def try_accesses(self, script: str, arguments: list[object], *, ruleset: int | None) -> dict[str, str]:
        """Run one of the scripts above, under `ruleset` if there is one, and return the outcomes."""
        process = subprocess.run(
            [sys.executable, "-c", script + PRINT_OUTCOMES, *map(str, arguments)],
            capture_output=True,
            text=True,
            check=True,
            cwd="/",
            env={"TMPDIR": str(self.temporary), "PATH": "/usr/bin:/bin"},
            preexec_fn=None if ruleset is None else partial(landlock.restrict_self, ruleset),
        )
        return json.loads(process.stdout)


@pytest.fixture
def files(tmp_path: Path) -> PeerFiles:
    return PeerFiles(tmp_path)


@NEEDS_LANDLOCK
def test_node_can_open_its_own_files_but_not_the_data(files: PeerFiles) -> None:
    confinement = sandbox.build(files.config, files.temporary, [files.data])

    arguments = [files.data_file, files.state, files.key_file, log_folder()]
    outcomes = files.try_accesses(ACCESS_FILES, arguments, ruleset=confinement.ruleset)

    assert outcomes == OUTCOMES_IN_THE_SANDBOX
    assert confinement.hide_data
    assert "cannot open the data" in confinement.sentence


@NEEDS_LANDLOCK
def test_node_can_import_an_editable_plugin_but_open_nothing_else_in_its_project(
    files: PeerFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = files.root / "project"
    metadata = files.temporary / "research-1.dist-info"
    # The copy gets names of its own, because the researcher's tutorial may have installed the example.
    source = (EXAMPLES / "outer_lion.py").read_text(encoding="utf-8").replace('name = "lion"', 'name = "own_lion"')
    contents = {
        metadata / "entry_points.txt": "[tapestry.outer_optimizers]\nown_lion = research.outer.lion:OuterLion",
        metadata / "top_level.txt": "research\nown_lion\n",
        project / "own_lion.py": source,
        project / "research/__init__.py": "",
        project / "research/outer/lion.py": "from own_lion import OuterLion",
        project / "research/folder.py/data.txt": "private",
        project / "data.txt": "private",
        project / "train.py": "",
    }
    for file, text in contents.items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")
    # An editable installation puts its metadata into a folder that the node can read, and the project on the path.
    monkeypatch.syspath_prepend(files.temporary)
    monkeypatch.syspath_prepend(project)
    confinement = sandbox.build(files.config, files.temporary, [project / "data.txt"])

    script = "import sys; sys.path += sys.argv[1:]" + LOAD_PLUGIN
    outcomes = files.try_accesses(script, [files.temporary, project], ruleset=confinement.ruleset)

    assert outcomes.pop("load the plug-in") == "done"
    assert set(outcomes.values()) == {"PermissionError"}
    assert confinement.hide_data


def test_all_accesses_succeed_without_a_sandbox(files: PeerFiles) -> None:
    outcomes = files.try_accesses(
        ACCESS_FILES, [files.data_file, files.state, files.key_file, log_folder()], ruleset=None
    )

    assert outcomes == dict.fromkeys(OUTCOMES_IN_THE_SANDBOX, "done")


@pytest.mark.parametrize("is_confined", [True, False])
@NEEDS_LANDLOCK
def test_the_data_cannot_be_reached_through_a_process_that_holds_it(files: PeerFiles, is_confined: bool) -> None:
    """The other process has the same user, holds the data open and works in its folder, as a trainer may."""
    ruleset = None
    if is_confined:
        ruleset = sandbox.build(files.config, files.temporary, [files.data]).ruleset

    with files.data_file.open("rb") as data, subprocess.Popen(["sleep", "60"], cwd=files.data, stdin=data) as trainer:
        outcomes = files.try_accesses(ACCESS_DATA_THROUGH_PROC, [trainer.pid, files.data_file], ruleset=ruleset)
        trainer.kill()

    successes = {name for name, outcome in outcomes.items() if outcome == "done"}
    if ruleset is None:
        assert successes == {"working folder", "root", "descriptor", "memory"}
    else:
        assert successes == set()


@pytest.mark.parametrize("relative_path", ["state/data", "."], ids=["inside the state folder", "around it"])
def test_data_overlapping_the_state_folder_is_refused_if_confinement_is_required(
    files: PeerFiles, relative_path: str
) -> None:
    data = files.root / relative_path
    data.mkdir(exist_ok=True)

    assert not sandbox.build(files.config, files.temporary, [data]).hide_data
    with pytest.raises(PolicyError, match='demands isolation "confined"'):
        NodeProcess(files.config, [data], levels.CONFINED)


def test_kernel_without_landlock_is_reported(files: PeerFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(landlock, "abi", lambda: 0)

    confinement = sandbox.build(files.config, files.temporary, [files.data])

    assert confinement.ruleset is None
    assert not confinement.hide_data
    assert "5.19" in confinement.sentence, "the user is told which version of Linux is needed"
    with pytest.raises(PolicyError, match="has no Landlock"):
        NodeProcess(files.config, [files.data], levels.CONFINED)


def test_a_folder_that_somebody_else_put_there_is_not_used(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(short_folder))
    usual_folder = sandbox.temporary_folder()
    assert sandbox.temporary_folder() == usual_folder
    assert usual_folder.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO) == 0

    link_target = short_folder / "elsewhere"
    link_target.mkdir()
    usual_folder.rmdir()
    usual_folder.symlink_to(link_target)
    new_folder = sandbox.temporary_folder()

    assert new_folder not in (usual_folder, link_target)
    assert new_folder.parent == short_folder


def test_resolver_settings_follow_the_resolv_conf_symlink(tmp_path: Path) -> None:
    real_file = tmp_path / "wsl" / "resolv.conf"
    real_file.parent.mkdir()
    real_file.touch()
    link = tmp_path / "resolv.conf"
    link.symlink_to(real_file)

    assert sandbox.resolver_settings(link) == str(real_file)


def test_resolver_settings_under_run_are_opened_with_their_whole_folder(tmp_path: Path) -> None:
    link = tmp_path / "resolv.conf"
    link.symlink_to("/run/NetworkManager/resolv.conf")

    assert sandbox.resolver_settings(link) == "/run/NetworkManager"
