"""Checks the systemd units, the container and the Kubernetes manifests in `deploy/`.

Every command that they start must exist, and their confinement must leave the trainer what its own sandbox needs.
"""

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
from tests.needs import needs_program
from tests.paths import ROOT

DEPLOY = ROOT / "deploy"
UNITS = sorted((DEPLOY / "systemd").glob("*.service"))
NEEDED_NAMESPACES = {"user", "mnt", "pid", "net", "ipc", "uts"}
NEEDED_CALLS = {"unshare", "mount", "umount2", "pivot_root", "mount_setattr", "seccomp", "clone", "clone3", "setns"}
NEEDED_CALLS |= {"landlock_create_ruleset", "landlock_add_rule", "landlock_restrict_self", "memfd_create"}
OVERMOUNTS_PROC = {"ProtectKernelTunables", "ProtectKernelLogs", "ProtectHostname", "ProcSubset"}
"""With one of these in force, the kernel lets no process mount a /proc of its own (measured)."""


def read_service(path: Path) -> dict[str, str]:
    """Return the [Service] section of a systemd unit."""
    parser = ConfigParser(interpolation=None, strict=False)
    parser.optionxform = str
    parser.read(path)
    return dict(parser["Service"])


def known_options(command_name: str) -> set[str]:
    command = get_command(app).commands[command_name]
    return {name for parameter in command.params for name in parameter.opts}


def options_in(argv: list[str]) -> set[str]:
    return {argument for argument in argv if argument.startswith("--")}


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_unit_starts_a_command_that_exists(path: Path) -> None:
    program, command_name, *arguments = read_service(path)["ExecStart"].split()

    assert program == "/opt/tapestry/bin/tapestry"
    assert options_in(arguments)
    assert options_in(arguments) <= known_options(command_name)


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_example_environment_sets_exactly_the_variables_that_its_unit_uses(path: Path) -> None:
    role = path.stem.removeprefix("tapestry-").rstrip("@")
    example = (DEPLOY / "systemd" / f"{role}.env.example").read_text()

    used = set(re.findall(r"\$\{?([A-Z]+)\}?", read_service(path)["ExecStart"]))
    assigned = {line.partition("=")[0] for line in example.splitlines() if not line.startswith("#")}
    assert used == assigned


def test_both_kinds_of_nodes_have_a_unit() -> None:
    assert [path.name for path in UNITS] == ["tapestry-bootstrap.service", "tapestry-peer@.service"]


def test_peer_unit_allows_what_the_trainers_sandbox_needs() -> None:
    unit = read_service(DEPLOY / "systemd" / "tapestry-peer@.service")
    assert set(unit["RestrictNamespaces"].split()) == NEEDED_NAMESPACES
    assert not OVERMOUNTS_PROC & unit.keys()
    calls = set(unit["SystemCallFilter"].split())
    assert {"@system-service", "@mount", "seccomp"} <= calls
    assert {"landlock_create_ruleset", "landlock_add_rule", "landlock_restrict_self"} <= calls
    assert "MemoryDenyWriteExecute" not in unit, "p2pd does not start under it (measured)"
    assert not {"PrivateDevices", "DevicePolicy", "ProtectClock"} & unit.keys(), "they hide the GPUs"


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_a_unit_is_hardened(path: Path) -> None:
    unit = read_service(path)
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


def container_instructions() -> list[tuple[str, str]]:
    """Return the Containerfile's instructions as pairs of a keyword and its arguments."""
    text = (DEPLOY / "container" / "Containerfile").read_text().replace("\\\n", " ")
    lines = [line.partition(" ") for line in text.splitlines() if line.strip()]
    return [(keyword, arguments) for keyword, _, arguments in lines]


def test_container_runs_tapestry_as_an_unprivileged_user() -> None:
    final = dict(container_instructions())  # of each keyword, the last instruction counts

    assert final["USER"] == "31337:31337"
    assert final["STOPSIGNAL"] == "SIGINT"
    assert json.loads(final["ENTRYPOINT"]) == ["tapestry"]


def test_container_copies_only_files_that_exist() -> None:
    for keyword, arguments in container_instructions():
        if keyword == "COPY" and "--from" not in arguments:
            *sources, _destination = arguments.split()
            assert [source for source in sources if not (ROOT / source).exists()] == []


def last_stage_set_up() -> str:
    """Return the instructions that the container's last stage runs as root."""
    last_stage = (DEPLOY / "container" / "Containerfile").read_text().rpartition("\nFROM ")[2]
    return last_stage.partition("\nUSER ")[0]


def test_containers_last_stage_has_the_compilers_that_torch_calls() -> None:
    packages = re.findall(r"apt-get install (.*)", last_stage_set_up())[0].split()
    assert {"gcc", "g++", "libc6-dev", "openssl"} <= set(packages)


@needs_program("g++", package="g++")
def test_containers_check_of_pythons_headers_works() -> None:
    (header_check,) = re.findall(r"&& (echo '#include <Python.h>'.*)", last_stage_set_up())
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    assert subprocess.run(header_check, shell=True, env=environment, check=False).returncode == 0


@needs_program("systemd-analyze", package="systemd")
def test_systemd_itself_finds_nothing_wrong(tmp_path: Path) -> None:
    drop_ins = tmp_path / "tapestry-peer@.service.d"
    drop_ins.mkdir()
    shutil.copy(DEPLOY / "systemd" / "gateway.conf.example", drop_ins / "gateway.conf")

    for unit in UNITS:
        # systemd insists that the program exists.
        text = unit.read_text().replace("/opt/tapestry/bin/tapestry", "/bin/true")
        assert "\nExecStart=/bin/true " in text
        (tmp_path / unit.name).write_text(text)
        command = ["systemd-analyze", "verify", tmp_path / unit.name]
        verification = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert verification.stderr == ""
        assert verification.returncode == 0


def read_manifest(kind: str) -> dict[str, Any]:
    """Return the spec and metadata of the only Kubernetes object of this kind."""
    objects: list[dict[str, Any]] = []
    for path in DEPLOY.glob("kubernetes/*.yaml"):
        objects += yaml.safe_load_all(path.read_text())
    (match,) = [candidate for candidate in objects if candidate["kind"] == kind]
    return match["spec"] | match["metadata"]


def mounted_claims(pod: dict[str, Any]) -> dict[str, str]:
    """Return the mount point of each persistent volume claim of a pod."""
    mount_points = {mount["name"]: mount["mountPath"] for mount in pod["containers"][0]["volumeMounts"]}
    claimed = [volume for volume in pod["volumes"] if "persistentVolumeClaim" in volume]
    return {volume["persistentVolumeClaim"]["claimName"]: mount_points[volume["name"]] for volume in claimed}


def test_gateway_and_job_share_their_folder_and_nothing_else() -> None:
    """The gateway is the peer that represents a cluster's training job, and talks to the job only through a folder."""
    gateway = read_manifest("StatefulSet")["template"]["spec"]
    job = read_manifest("Job")["template"]["spec"]
    claim = read_manifest("PersistentVolumeClaim")
    command_name, *gateway_arguments = gateway["containers"][0]["args"]
    gateway_folder = gateway_arguments[gateway_arguments.index("--cluster") + 1]
    job_folder = job["containers"][0]["args"][1]

    assert options_in(gateway_arguments) <= known_options(command_name)
    assert mounted_claims(gateway) == {claim["name"]: gateway_folder}
    assert mounted_claims(job)[claim["name"]] == job_folder
    assert claim["accessModes"] == ["ReadWriteMany"]
    assert gateway["securityContext"]["runAsUser"] == job["securityContext"]["runAsUser"]


def test_jobs_pods_reach_only_each_other_and_the_dns_resolver() -> None:
    template = read_manifest("Job")["template"]
    policy = read_manifest("NetworkPolicy")
    to_ranks, to_resolver = policy["egress"]

    assert policy["podSelector"] == {"matchLabels": template["metadata"]["labels"]}
    assert set(policy["policyTypes"]) == {"Ingress", "Egress"}
    assert not template["spec"].get("hostNetwork")
    assert to_ranks == {"to": [{"podSelector": policy["podSelector"]}]}
    assert {rule["port"] for rule in to_resolver["ports"]} == {53}
    assert all("podSelector" in destination for destination in to_resolver["to"])


def test_jobs_pods_start_together_and_find_the_first_pod_by_name() -> None:
    job = read_manifest("Job")
    service = read_manifest("Service")
    pod = job["template"]["spec"]
    torchrun = pod["containers"][0]["command"]

    assert service["name"] == pod["subdomain"]
    assert service["selector"] == job["template"]["metadata"]["labels"]
    assert job["completionMode"] == "Indexed"
    assert job["parallelism"] == job["completions"]
    assert f"--nnodes={job['completions']}" in torchrun
    assert f"--master-addr={job['name']}-0.{service['name']}" in torchrun
