"""Which level of sandbox a trainer gets on various hosts, and what happens where the required level does not work.

From the strictest, the levels are: confined, namespaces, network namespace, system call filter (`FILTERED`) and none.
Text that is not *open* needs at least the filter, which cuts the trainer off from the network, unless the user passes
`--sandbox none`. Several GPUs need one process (*rank*) each, and not every sandbox lets those talk to each other.

Most tests try real sandboxes, in a process that imitates a host such as Docker, with a stand-in for a GPU's driver.
"""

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
from tests.needs import NEEDS_USER_NAMESPACES

# This runs after STAND_IN_DRIVER, which imports `sys` and `discovery`.
ANSWER_REQUESTS_SCRIPT = """
import dataclasses, functools, json
from pathlib import Path
from peers.machine import sandbox_level
from peers.machine.sandbox_level import AllowedLevels, choose_level
from swarm.errors import TapestryError

# The host does not change between requests, so each trial is made only once.
sandbox_level.run_inside = functools.cache(sandbox_level.run_inside)

def answer(ranks=1, device="auto", needs_all=False, visible_paths=(), doctor=False, **allowed):
    if doctor:
        from peers.tools.doctor import sandbox
        findings = (sandbox.check_trainer(), *sandbox.check_accelerator_isolation(device))
        return [f"{finding.verdict}: {finding.found}: {finding.remedy}" for finding in findings]
    paths = tuple(Path(path) for path in visible_paths)
    try:
        found_device = discovery.find(device, paths)
        chosen = choose_level(found_device, ranks, AllowedLevels(**allowed), paths, needs_all=needs_all)
    except TapestryError as error:
        return f"{type(error).__name__}: {error}"
    return dataclasses.asdict(chosen) | {"sentence": chosen.sentence}

print(json.dumps([answer(**request) for request in json.loads(sys.argv[1])]))
"""
OPEN_TEXT = {"is_open": True}
PRIVATE_TEXT = {"is_open": False}
RUN_DOCTOR = {"doctor": True}


def choose_on_host(host: str, home: Path, *requests: dict[str, Any], **variables: object) -> list[Any]:
    """Answer several requests in one process, on an imitated host with two GPUs and these environment variables.

    A request holds arguments of the script's `answer`, where `user_level` is the option --sandbox. The answer is the
    chosen sandbox as a dict, or the text of the error, or for `RUN_DOCTOR` a list of the doctor's findings.
    """
    prefix = imitation_prefix(host, home, CARDS=2, **variables)
    command = (sys.executable, "-c", STAND_IN_DRIVER + ANSWER_REQUESTS_SCRIPT, json.dumps(requests))
    process = subprocess.run([*prefix, *command], capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.mark.parametrize("host", long_after(1, HOSTS), ids=lambda host: host.name)
@NEEDS_USER_NAMESPACES
def test_non_open_text_requires_a_trainer_without_network(host: Host, tmp_path: Path) -> None:
    one_gpu_level = host.one_card_level
    two_gpus_need_no_sandbox = host.two_cards_level == NONE

    one_rank, two_ranks, two_ranks_or_fail = choose_on_host(
        host.name, tmp_path, PRIVATE_TEXT, PRIVATE_TEXT | {"ranks": 2}, PRIVATE_TEXT | {"ranks": 2, "needs_all": True}
    )

    assert one_rank["level"] == one_gpu_level
    assert one_rank["min_level"] == FILTERED
    assert one_rank["has_driver"]

    # The second GPU is given up rather than the sandbox.
    assert two_ranks["level"] == one_gpu_level
    if two_gpus_need_no_sandbox:
        assert two_ranks["ranks"] == 1
        assert re.match("only one of 2 devices trains.*--sandbox none", two_ranks["rank_warning"])
        assert re.match("PolicyError.*--devices 1.*--sandbox none", two_ranks_or_fail)
    else:
        assert two_ranks["ranks"] == 2
        assert not two_ranks["rank_warning"]
        assert two_ranks_or_fail == two_ranks


@LONG
@NEEDS_USER_NAMESPACES
def test_sandbox_level_never_goes_below_what_the_policy_requires(tmp_path: Path) -> None:
    """In Docker, the filter is the strictest level that works, and two ranks work only without a sandbox."""
    policy_demands_filter = OPEN_TEXT | {"policy_level": FILTERED, "ranks": 2}

    two_ranks, user_wants_less, policy_wants_more, user_wants_more, findings = choose_on_host(
        "docker",
        tmp_path,
        policy_demands_filter,
        policy_demands_filter | {"user_level": NONE},
        OPEN_TEXT | {"policy_level": NAMESPACES},
        OPEN_TEXT | {"user_level": CONFINED},
        RUN_DOCTOR,
    )

    assert two_ranks["level"] == FILTERED
    assert two_ranks["ranks"] == 1
    assert "--sandbox" not in two_ranks["rank_warning"]

    assert user_wants_less == 'UsageError: --sandbox none: the policy demands isolation "system call filter" or more'
    assert re.match('PolicyError: the policy demands isolation "namespaces".*unshare.*administrator', policy_wants_more)
    assert re.match(
        "UsageError: --sandbox confined was given.*--sandbox system-call-filter works here", user_wants_more
    )

    about_level, about_ranks = findings
    assert re.match('note: only "system call filter", which is enough.*unshare: Operation not permitted', about_level)
    assert re.match('note: 2 devices train together only at "none".*--sandbox none', about_ranks)


@LONG
@NEEDS_USER_NAMESPACES
def test_a_typed_level_is_the_one_that_the_trainer_gets(tmp_path: Path) -> None:
    requests = [PRIVATE_TEXT | {"user_level": level} for level in levels.LADDER]

    sandboxes = choose_on_host("plain", tmp_path, *requests)

    assert [sandbox["level"] for sandbox in sandboxes] == list(levels.LADDER)
    assert [sandbox["requested_level"] for sandbox in sandboxes] == list(levels.LADDER)


@LONG
@NEEDS_USER_NAMESPACES
def test_driver_that_starts_in_no_sandbox_needs_open_text_or_consent(tmp_path: Path) -> None:
    # The driver needs a file that every sandbox hides, and fails with CUDA's error 304 without it.
    firmware = tmp_path / "firmware"
    firmware.touch()

    open_text, private_text, with_consent, on_cpu, findings = choose_on_host(
        "plain",
        tmp_path,
        OPEN_TEXT,
        PRIVATE_TEXT,
        PRIVATE_TEXT | {"user_level": NONE},
        PRIVATE_TEXT | {"device": "cpu"},
        RUN_DOCTOR,
        DRIVER_READS=firmware,
    )

    assert open_text["level"] == NONE
    assert re.match('the trainer has no sandbox.*does not start at the level "system call.*304', open_text["sentence"])
    assert re.match("PolicyError.*error 304.*--device cpu.*--sandbox none", private_text)
    assert with_consent["level"] == NONE
    assert on_cpu["level"] == CONFINED
    assert not on_cpu["has_driver"]
    assert 'starts only at "none"' in findings[1]


@LONG
@NEEDS_USER_NAMESPACES
def test_a_driver_that_only_landlock_stops_keeps_the_namespaces(tmp_path: Path) -> None:
    """The confined level adds Landlock to the namespaces, which forbids this driver to list the root folder."""
    (sandbox,) = choose_on_host("plain", tmp_path, PRIVATE_TEXT | {"ranks": 2}, DRIVER_LISTS="/")

    assert sandbox["level"] == NAMESPACES
    assert sandbox["requested_level"] == NAMESPACES
    assert sandbox["ranks"] == 2


@LONG
@NEEDS_USER_NAMESPACES
def test_a_broken_driver_is_not_blamed_on_the_sandbox(tmp_path: Path) -> None:
    (error,) = choose_on_host("docker", tmp_path, OPEN_TEXT, DRIVER_READS="/no/such/firmware")

    assert re.match("AcceleratorError.*firmware.*--device cpu", error)
    assert "--sandbox" not in error


@NEEDS_USER_NAMESPACES
def test_host_without_a_sandbox_trains_non_open_text_only_with_consent(tmp_path: Path) -> None:
    open_text, private_text, with_consent = choose_on_host(
        "no-seccomp", tmp_path, OPEN_TEXT | {"ranks": 2}, PRIVATE_TEXT, PRIVATE_TEXT | {"user_level": NONE}
    )

    assert open_text["level"] == NONE
    assert open_text["ranks"] == 2
    assert re.match("PolicyError: this text needs a trainer without network.*--sandbox none", private_text)
    assert with_consent["level"] == NONE


@NEEDS_USER_NAMESPACES
def test_a_user_namespace_without_ids_is_left_to_the_trial(tmp_path: Path) -> None:
    """This host lets a process make a user namespace, but not map any ids in it, which only a real trial shows."""
    (sandbox,) = choose_on_host("unmapped", tmp_path, PRIVATE_TEXT | {"device": "cpu"})

    assert sandbox["level"] == FILTERED
    assert "/proc/self/setgroups: Permission denied" in sandbox["sentence"]


@LONG
@pytest.mark.parametrize(("host", "level"), [("no-mounts", NETWORK_NAMESPACE), ("no-overlay", CONFINED)])
@NEEDS_USER_NAMESPACES
def test_only_cpu_ranks_train_together_if_foreign_sockets_are_visible(tmp_path: Path, host: str, level: str) -> None:
    """These hosts cannot hide other programs' sockets in the data folder from the trainer."""
    two_ranks = PRIVATE_TEXT | {"ranks": 2, "visible_paths": ["/tmp/data"]}

    on_cpu, on_gpu = choose_on_host(host, tmp_path, two_ranks | {"device": "cpu"}, two_ranks)

    assert (on_cpu["level"], on_cpu["ranks"]) == (level, 2)
    assert (on_gpu["level"], on_gpu["ranks"]) == (level, 1)


@pytest.mark.parametrize("text", ["system call filter", "System-Call-Filter", " SYSTEM_CALL_FILTER"])
def test_level_names_are_parsed_leniently(text: str) -> None:
    assert levels.parse_level(text) == FILTERED
    assert levels.parse_level(text[:-1]) is None


def test_a_sandbox_in_which_nothing_starts_is_named_with_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_in_any_sandbox(*_: object, highest: str, **__: object) -> SandboxResult:
        if highest == NONE:
            return SandboxResult(code=0, isolation=NONE, detail="", output="", errors="")
        return SandboxResult(code=1, isolation="", detail="", output="", errors="tapestry-cause: no libpython\n")

    monkeypatch.setattr("peers.machine.sandbox_level.run_inside", fail_in_any_sandbox)

    assert "no libpython" in doctor.check_trainer().found

    sandbox = choose_level(cpu(), ranks=1, allowed=AllowedLevels(is_open=True), visible_paths=())
    assert sandbox.requested_level == NONE
    assert "no libpython" in sandbox.sentence

    with pytest.raises(PolicyError, match=r"no libpython.*--sandbox none"):
        choose_level(cpu(), ranks=1, allowed=AllowedLevels(is_open=False), visible_paths=())
