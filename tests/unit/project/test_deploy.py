"""Units, containers and manifests: every program that they start exists, and confinement keeps all it needs."""

import json
import os
import re
import shutil
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.main import get_command

from peers.cli.app import app

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
UNITS = sorted((DEPLOY / "systemd").glob("*.service"))
NEEDED_NAMESPACES = {"user", "mnt", "pid", "net", "ipc", "uts"}
NEEDED_CALLS = {"unshare", "mount", "umount2", "pivot_root", "mount_setattr", "seccomp", "clone", "clone3", "setns"}
NEEDED_CALLS |= {"landlock_create_ruleset", "landlock_add_rule", "landlock_restrict_self", "memfd_create"}
OVERMOUNTS_PROC = {"ProtectKernelTunables", "ProtectKernelLogs", "ProtectHostname", "ProcSubset"}
"""With one of these in force, the kernel lets no process mount a /proc of its own (measured)."""


def service(path: Path) -> dict[str, str]:
    parser = ConfigParser(interpolation=None, strict=False)
    parser.optionxform = str
    parser.read(path)
    return dict(parser["Service"])


def options(words: list[str]) -> set[str]:
    """The options of a command of `tapestry`."""
    command = get_command(app).commands[words[0]]
    return {name for parameter in command.params for name in parameter.opts}


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_a_unit_starts_a_command_that_exists(path: Path) -> None:
    program, *argv = service(path)["ExecStart"].split()
    assert program == "/opt/tapestry/bin/tapestry"
    typed = [word for word in argv if word.startswith("--")]
    assert typed
    assert set(typed) <= options(argv)
    names = set(re.findall(r"\$\{?([A-Z]+)\}?", service(path)["ExecStart"]))
    example = DEPLOY / "systemd" / f"{path.stem.removeprefix('tapestry-').rstrip('@')}.env.example"
    assigned = {line.partition("=")[0] for line in example.read_text().splitlines() if not line.startswith("#")}
    assert names == assigned


def test_both_kinds_of_nodes_have_a_unit() -> None:
    assert [path.name for path in UNITS] == ["tapestry-bootstrap.service", "tapestry-peer@.service"]


def test_peer_unit_allows_what_the_trainers_sandbox_needs() -> None:
    unit = service(DEPLOY / "systemd" / "tapestry-peer@.service")
    assert set(unit["RestrictNamespaces"].split()) == NEEDED_NAMESPACES
    assert not OVERMOUNTS_PROC & unit.keys()
    calls = set(unit["SystemCallFilter"].split())
    assert {"@system-service", "@mount", "seccomp"} <= calls
    assert {"landlock_create_ruleset", "landlock_add_rule", "landlock_restrict_self"} <= calls
    assert "MemoryDenyWriteExecute" not in unit, "p2pd does not start under it (measured)"
    assert not {"PrivateDevices", "DevicePolicy", "ProtectClock"} & unit.keys(), "they hide the GPUs"


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_a_unit_is_hardened(path: Path) -> None:
    unit = service(path)
    allowed = "CAP_NET_BIND_SERVICE" if "bootstrap" in path.name else ""  # for port 443
    assert unit["User"] == "tapestry"
    assert unit["CapabilityBoundingSet"] == unit.get("AmbientCapabilities", "") == allowed
    for name in ("NoNewPrivileges", "PrivateTmp", "RestrictSUIDSGID", "LockPersonality"):
        assert unit[name] == "yes", name
    assert unit["ProtectSystem"] == "strict"
    assert unit["LimitCORE"] == "0"
    assert unit["UMask"] == "0077"
    assert unit["Restart"] == "on-failure"


def test_container_seccomp_filter_allows_what_the_trainers_sandbox_needs() -> None:
    profile = json.loads((DEPLOY / "container" / "seccomp.json").read_text())
    assert profile["defaultAction"] == "SCMP_ACT_ALLOW"
    refused = {name for rule in profile["syscalls"] for name in rule["names"]}
    assert not refused & NEEDED_CALLS
    assert refused >= {"bpf", "init_module", "kexec_load", "ptrace", "keyctl", "io_uring_setup", "perf_event_open"}


def test_container_runs_tapestry_as_an_unprivileged_user() -> None:
    lines = (DEPLOY / "container" / "Containerfile").read_text().replace("\\\n", " ").splitlines()
    last = {line.split()[0]: line.partition(" ")[2] for line in lines if line.strip()}
    assert last["USER"] == "31337:31337"
    assert last["STOPSIGNAL"] == "SIGINT"
    assert json.loads(last["ENTRYPOINT"]) == ["tapestry"]
    for line in lines:
        for source in line.split()[1:-1] if line.startswith("COPY") and "--from" not in line else ():
            assert (DEPLOY.parent / source).exists(), line


def test_the_containers_last_stage_has_the_compilers_that_torch_calls() -> None:
    stage = (DEPLOY / "container" / "Containerfile").read_text().rpartition("\nFROM ")[2].partition("\nUSER ")[0]
    assert {"gcc", "g++", "libc6-dev", "openssl"} <= set(re.findall(r"apt-get install (.*)", stage)[0].split())
    (check,) = re.findall(r"&& (echo '#include <Python.h>'.*)", stage)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(check, shell=True, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0 or shutil.which("g++") is None, done.stderr


def test_systemd_itself_finds_nothing_wrong(tmp_path: Path) -> None:
    """This test needs a machine with systemd; the tests above make the other checks."""
    analyze = shutil.which("systemd-analyze")
    (drop_ins := tmp_path / "tapestry-peer@.service.d").mkdir()
    shutil.copy(DEPLOY / "systemd" / "gateway.conf.example", drop_ins / "gateway.conf")
    for unit in UNITS:
        text = unit.read_text().replace("/opt/tapestry/bin/tapestry", "/bin/true")
        (tmp_path / unit.name).write_text(text)
        assert "\nExecStart=/bin/true " in text
        if analyze is not None:
            done = subprocess.run(
                [analyze, "verify", tmp_path / unit.name], capture_output=True, text=True, timeout=60, check=False
            )
            assert (done.returncode, done.stderr) == (0, ""), done.stderr


def manifest(kind: str) -> dict[str, Any]:
    found = (each for path in DEPLOY.glob("kubernetes/*.yaml") for each in yaml.safe_load_all(path.read_text()))
    (only,) = (each for each in found if each["kind"] == kind)
    return only["spec"] | only["metadata"]


def claims(pod: dict[str, Any]) -> dict[str, str]:
    """The mount points of a pod's claims."""
    places = {each["name"]: each["mountPath"] for each in pod["containers"][0]["volumeMounts"]}
    claimed = (each for each in pod["volumes"] if "persistentVolumeClaim" in each)
    return {each["persistentVolumeClaim"]["claimName"]: places[each["name"]] for each in claimed}


def test_gateway_and_job_share_their_folder_and_nothing_else() -> None:
    gateway, job = (manifest(kind)["template"]["spec"] for kind in ("StatefulSet", "Job"))
    argv = gateway["containers"][0]["args"]
    folder = manifest("PersistentVolumeClaim")
    assert {word for word in argv if word.startswith("--")} <= options(argv)
    assert claims(gateway) == {folder["name"]: argv[argv.index("--cluster") + 1]}
    assert claims(job)[folder["name"]] == job["containers"][0]["args"][1]
    assert folder["accessModes"] == ["ReadWriteMany"]
    assert gateway["securityContext"]["runAsUser"] == job["securityContext"]["runAsUser"]


def test_the_jobs_pods_reach_only_each_other_and_the_resolver() -> None:
    job, policy, names = map(manifest, ("Job", "NetworkPolicy", "Service"))
    labels = job["template"]["metadata"]["labels"]
    pod = job["template"]["spec"]
    assert policy["podSelector"] == {"matchLabels": labels}
    assert set(policy["policyTypes"]) == {"Ingress", "Egress"}
    ranks, resolver = policy["egress"]
    assert ranks == {"to": [{"podSelector": policy["podSelector"]}]}
    assert not pod.get("hostNetwork")
    assert {each["port"] for each in resolver["ports"]} == {53}
    assert all("podSelector" in to for to in resolver["to"])
    assert (names["name"], names["selector"], job["completionMode"]) == (pod["subdomain"], labels, "Indexed")
    meeting = {f"--nnodes={job['completions']}", f"--master-addr={job['name']}-0.{names['name']}"}
    assert meeting <= set(pod["containers"][0]["command"])
    assert job["parallelism"] == job["completions"]
