"""Runs the commands of docs/start/researcher.md, in which two real peers train with a codec that pip has installed."""

import os
import shutil
from pathlib import Path

import pytest
from safetensors.torch import load_file

from swarm import events
from swarm.charter import files
from tests.pages import START_PAGES
from tests.paths import ROOT
from tests.plugins import forget_loaded_plugins
from tests.processes.commands import ENVIRONMENT
from tests.processes.conftest import LOOPBACK
from tests.processes.page_reader import PageReader
from tests.processes.slow_steps import SlowSteps


def install_examples(reader: PageReader, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the page's `pip install`, but into a folder that only this test and its processes search."""
    # pip builds in the source folder, so it gets a copy in place of the reader's link.
    Path("examples").unlink()
    shutil.copytree(ROOT / "examples", "examples")
    packages = Path("site-packages").absolute()
    reader.run("pip install", "--no-index", "--no-build-isolation", "--target", packages)

    monkeypatch.syspath_prepend(packages)
    ENVIRONMENT["PYTHONPATH"] += f"{os.pathsep}{packages}"  # the reader restores it
    forget_loaded_plugins()
    reader.callback(forget_loaded_plugins)


def test_two_peers_train_with_an_installed_codec(
    slow_steps: SlowSteps, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    slow_steps.set_delay(0.02)
    with PageReader(START_PAGES / "researcher.md", tmp_path) as reader:
        # The benchmark needs a process of its own, because its libraries warn when they are imported.
        benchmark = reader.start("tapestry bench quantise", "--mb", 1)
        install_examples(reader, monkeypatch)
        assert benchmark.end() == 0, benchmark.stderr
        assert "hivemind uniform" in benchmark.stdout

        reader.run("tapestry found", "--round-seconds", 0.5)
        assert files.read(Path("trial/charter.toml")).charter.reduce.plugin.name == "sign"

        server = reader.bootstrap()
        loops = [reader.start("python examples/lightning_loop.py INVITE", "--listen", LOOPBACK) for _ in range(2)]
        server.wait_for(events.RoundCommitted, lambda event: len(event.trained) == 2)
        reader.run("tapestry run finish")
        for loop in loops:
            assert loop.end() == 0, loop.stderr

        untrained, ada, bo = (load_file(f"{name}.safetensors") for name in ("net", "ada", "bo"))
        for name, tensor in untrained.items():
            assert ada[name].equal(bo[name]), name
            assert not ada[name].equal(tensor), name
