"""The sandbox level that open and other data get on each imitated host, found by real trials with a fake driver."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from peers.machine.accelerator import cpu
from peers.machine.sandbox_level import AllowedLevels, choose_level
from peers.machine.sandboxed import SandboxResult
from peers.tools.doctor import sandbox as doctor
from swarm.errors import PolicyError
from swarm.sandbox import levels
from swarm.sandbox.levels import CONFINED, FILTERED, NAMESPACES, NETWORK_NAMESPACE, NONE
from tests.hosts.table import HOSTS, STAND_IN_DRIVER, Host, imitation_prefix
from tests.long import LONG, long_after

_CHOOSE = """
import dataclasses, json
from pathlib import Path
from peers.tools.doctor import sandbox
from peers.machine.sandbox_level import AllowedLevels, choose_level
from swarm.errors import TapestryError

def outcome(ranks=1, kind="auto", needs_all=False, shown=(), doctor=False, **allowed):
    if doctor:
        findings = (sandbox.check_trainer(), *sandbox.check_accelerator_isolation(kind))
        return [f"{finding.verdict}: {finding.found}: {finding.remedy}" for finding in findings]
    shown = [Path(path) for path in shown]
    try:
        chosen = choose_level(discovery.find(kind, shown), ranks, AllowedLevels(**allowed), shown, needs_all=needs_all)
    except TapestryError as error:
        return f"{type(error).__name__}: {error}"
    return dataclasses.asdict(chosen) | {"sentence": chosen.sentence}

print(json.dumps([outcome(**case) for case in json.loads(sys.argv[1])]))
"""
OPEN = {"is_open": True}
OTHER = {"is_open": False}


def outcomes(host: str, home: Path, *cases: dict[str, Any], **variables: object) -> list:
    """For each case the chosen sandbox, or the error."""
    program = (sys.executable, "-c", STAND_IN_DRIVER + _CHOOSE, json.dumps(cases))
    done = subprocess.run(
        [*imitation_prefix(host, home, CARDS=2, **variables), *program], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("host", long_after(1, HOSTS), ids=lambda host: host.name)
def test_non_open_text_requires_a_trainer_without_network(host: Host, tmp_path: Path) -> None:
    one, two, insisting = outcomes(
        host.name, tmp_path, OTHER, OTHER | {"ranks": 2}, OTHER | {"ranks": 2, "needs_all": True}
    )
    assert (one["level"], one["min_level"], one["has_driver"]) == (host.one, FILTERED, True)
    assert (two["level"], two["ranks"]) == (host.one, 1 if host.two == NONE else 2)
    if host.two == NONE:
        assert re.match("only one of 2 devices trains.*--sandbox none", two["rank_warning"])
        assert re.match("PolicyError.*--devices 1.*--sandbox none", insisting)
    else:
        assert insisting == two
        assert not two["rank_warning"]


@LONG
def test_sandbox_level_never_goes_below_what_the_policy_requires(tmp_path: Path) -> None:
    demands = OPEN | {"policy_level": FILTERED, "ranks": 2}
    two, typed, more, typed_more, findings = outcomes(
        "docker",
        tmp_path,
        *(
            demands,
            demands | {"user_level": NONE},
            OPEN | {"policy_level": NAMESPACES},
            OPEN | {"user_level": CONFINED},
        ),
        {"doctor": True},
    )
    assert (two["level"], two["ranks"]) == (FILTERED, 1)
    assert "--sandbox" not in two["rank_warning"]
    assert typed == 'UsageError: --sandbox none: the policy demands isolation "system call filter" or more'
    assert re.match('PolicyError: the policy demands isolation "namespaces".*unshare.*administrator', more)
    assert re.match("UsageError: --sandbox confined was given.*--sandbox system-call-filter works here", typed_more)
    level, ranks = findings
    assert re.match('note: only "system call filter", which is enough.*unshare: Operation not permitted', level)
    assert re.match('note: 2 devices train together only at "none".*--sandbox none', ranks)


@LONG
def test_a_typed_level_is_the_one_that_the_trainer_gets(tmp_path: Path) -> None:
    found = outcomes("plain", tmp_path, *(OTHER | {"user_level": level} for level in levels.LADDER))
    assert [(each["level"], each["requested_level"]) for each in found] == [(level, level) for level in levels.LADDER]


@LONG
def test_driver_that_starts_in_no_sandbox_needs_open_text_or_consent(tmp_path: Path) -> None:
    (needed := tmp_path / "firmware").touch()
    of_open, of_other, agreed, on_cpu, findings = outcomes(
        "plain",
        tmp_path,
        *(OPEN, OTHER, OTHER | {"user_level": NONE}, OTHER | {"kind": "cpu"}, {"doctor": True}),
        DRIVER_READS=needed,
    )
    assert of_open["level"] == agreed["level"] == NONE
    assert re.match('the trainer has no sandbox.*does not start at the level "system call.*304', of_open["sentence"])
    assert re.match("PolicyError.*error 304.*--device cpu.*--sandbox none", of_other)
    assert (on_cpu["level"], on_cpu["has_driver"]) == (CONFINED, False)
    assert 'starts only at "none"' in findings[1]


@LONG
def test_a_driver_that_only_landlock_stops_keeps_the_namespaces(tmp_path: Path) -> None:
    (found,) = outcomes("plain", tmp_path, OTHER | {"ranks": 2}, DRIVER_LISTS="/")
    assert (found["level"], found["requested_level"], found["ranks"]) == (NAMESPACES, NAMESPACES, 2)


@LONG
def test_a_broken_driver_is_not_blamed_on_the_sandbox(tmp_path: Path) -> None:
    (found,) = outcomes("docker", tmp_path, OPEN, DRIVER_READS="/no/such/firmware")
    assert re.match("AcceleratorError.*firmware.*--device cpu", found)
    assert "--sandbox" not in found


def test_host_without_a_sandbox_trains_non_open_text_only_with_consent(tmp_path: Path) -> None:
    of_open, of_other, agreed = outcomes(
        "no-seccomp", tmp_path, OPEN | {"ranks": 2}, OTHER, OTHER | {"user_level": NONE}
    )
    assert of_open["level"] == agreed["level"] == NONE
    assert of_open["ranks"] == 2
    assert re.match("PolicyError: this text needs a trainer without network.*--sandbox none", of_other)


def test_a_user_namespace_without_ids_is_left_to_the_trial(tmp_path: Path) -> None:
    (found,) = outcomes("unmapped", tmp_path, OTHER | {"kind": "cpu"})
    assert found["level"] == FILTERED
    assert "/proc/self/setgroups: Permission denied" in found["sentence"]


@LONG
@pytest.mark.parametrize(("host", "level"), [("no-mounts", NETWORK_NAMESPACE), ("no-overlay", CONFINED)])
def test_only_cpu_ranks_train_together_if_foreign_sockets_are_visible(tmp_path: Path, host: str, level: str) -> None:
    two = OTHER | {"ranks": 2, "shown": ["/tmp/data"]}
    on_cpu, on_gpu = outcomes(host, tmp_path, two | {"kind": "cpu"}, two)
    assert [(each["level"], each["ranks"]) for each in (on_cpu, on_gpu)] == [(level, 2), (level, 1)]


@pytest.mark.parametrize("text", ["system call filter", "System-Call-Filter", " SYSTEM_CALL_FILTER"])
def test_level_names_are_parsed_leniently(text: str) -> None:
    assert levels.parse_level(text) == FILTERED
    assert levels.parse_level(text[:-1]) is None


def test_a_sandbox_in_which_nothing_starts_is_named_with_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_inside(*_: object, highest: str, **__: object) -> SandboxResult:
        return (
            SandboxResult(0, NONE, "", "", "")
            if highest == NONE
            else SandboxResult(1, "", "", "", "tapestry-cause: no libpython\n")
        )

    monkeypatch.setattr("peers.machine.sandbox_level.run_inside", run_inside)
    assert "no libpython" in doctor.check_trainer().found
    chosen = choose_level(cpu(), 1, AllowedLevels(is_open=True), ())
    assert chosen.requested_level == NONE
    assert "no libpython" in chosen.sentence
    with pytest.raises(PolicyError, match=r"no libpython.*--sandbox none"):
        choose_level(cpu(), 1, AllowedLevels(is_open=False), ())
