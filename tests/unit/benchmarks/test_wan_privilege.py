"""`tapestry bench wan` needs network namespaces. Where a user may not make them, it says so and names the remedy."""

import os
import sys
from pathlib import Path

import pytest

from benchmarks.wan import lab, namespace, privilege
from benchmarks.wan.topology import Host, Topology
from swarm.errors import TapestryError


def pretend_user_with_programs(folder: Path, monkeypatch: pytest.MonkeyPatch, **scripts: str) -> None:
    """Pretend to be an ordinary user, on a system whose only programs are these shell scripts."""
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)


def test_refusal_of_the_system_is_quoted_in_the_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refusing_script = "echo 'unshare failed: Operation not permitted' >&2; exit 1"
    pretend_user_with_programs(tmp_path, monkeypatch, unshare=refusing_script)

    with pytest.raises(TapestryError, match=r"only root.*Operation not permitted.*run as root"):
        privilege.become_root_of_a_user_namespace()


def test_a_missing_unshare_names_its_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_user_with_programs(tmp_path, monkeypatch)

    with pytest.raises(TapestryError, match="util-linux"):
        privilege.become_root_of_a_user_namespace()


def test_a_tun_device_for_root_only_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_user_with_programs(tmp_path, monkeypatch, unshare="exit 0")
    monkeypatch.setattr(namespace, "TUN_DEVICE", tmp_path / "no-such-device")

    with pytest.raises(TapestryError, match="no-such-device"):
        privilege.become_root_of_a_user_namespace()


def test_a_user_is_made_root_of_a_namespace_with_the_same_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_user_with_programs(tmp_path, monkeypatch, unshare="exit 0")
    monkeypatch.setattr(namespace, "TUN_DEVICE", tmp_path)
    monkeypatch.setattr("sys.orig_argv", ["python", "-m", "peers", "bench", "wan"])
    commands: list[list[str]] = []
    monkeypatch.setattr(os, "execvp", lambda _program, command: commands.append(command))

    privilege.become_root_of_a_user_namespace()

    assert commands == [["unshare", "--user", "--map-root-user", "--", sys.executable, "-m", "peers", "bench", "wan"]]


def test_a_missing_tool_names_its_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(lab, "TOOL_FOLDERS", ())

    with (
        pytest.raises(TapestryError, match="`ip` is not installed: it comes with the package iproute2"),
        lab.start_lab(Topology(hosts=(Host(rate_bps=1),))),
    ):
        pytest.fail("the network was built without `ip`")


def test_a_network_that_cannot_be_built_is_reported_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ordinary user is refused the first namespace, and root gets as far as the failing tools."""
    refusing_script = "echo 'Operation not permitted' >&2; exit 1"
    pretend_user_with_programs(tmp_path, monkeypatch, ip=refusing_script, tc=refusing_script)

    with (
        pytest.raises(TapestryError, match=r"^no network can be built here: .+$"),
        lab.start_lab(Topology(hosts=(Host(rate_bps=1_000_000),))),
    ):
        pytest.fail("the network was built with tools that fail")
