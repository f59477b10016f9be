"""The checks of `tapestry doctor`: memory, the limits of containers, ports, disk, sandbox, clock and charter.

Each check returns a `Finding`, with a verdict (GOOD, NOTE or WRONG), the text of what it `found`, and a `remedy`.
"""

import socket
from pathlib import Path

import pytest
from multiaddr import Multiaddr

from benchmarks.harness import available_memory_bytes
from benchmarks.memory_network import MemoryNetwork, run_virtual
from peers.tools.doctor import machine, network, sandbox
from peers.tools.doctor.finding import Finding, Verdict
from peers.tools.doctor.machine import check_ports
from peers.tools.doctor.network import check_charter
from swarm import events
from swarm.chain.run import Run
from swarm.errors import UsageError
from swarm.net import wire
from swarm.node.lifecycle import cgroup
from swarm.node.lifecycle.paths import default_state
from swarm.sandbox import levels
from tests.governing import change_charter, make_amendment
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.node.discovery.bootstrap_stand_in import BootstrapStandIn, make_request_only_caller
from tests.unit.peers.machine.fake_machine import write_file

GB = 10**9
ANY_FREE_PORT = Multiaddr("/ip4/127.0.0.1/tcp/0")


def test_too_little_memory_is_an_error() -> None:
    enough = machine.judge_memory(available_bytes=machine.MIN_MEMORY_BYTES, total_bytes=8 * GB)
    too_little = machine.judge_memory(available_bytes=machine.MIN_MEMORY_BYTES - 1, total_bytes=8 * GB)

    assert enough.verdict is Verdict.GOOD
    assert too_little.verdict is Verdict.WRONG
    assert "of 8.0 GB" in too_little.found
    assert too_little.remedy


def test_the_limit_of_a_container_counts_where_it_is_tighter() -> None:
    def judge(container_left_bytes: int | None) -> Finding:
        return machine.judge_memory(available_bytes=8 * GB, total_bytes=16 * GB, left_bytes=container_left_bytes)

    assert judge(9 * GB) == judge(None)
    assert judge(3 * GB).verdict is Verdict.GOOD

    too_little = judge(1 * GB)
    assert too_little.verdict is Verdict.WRONG
    assert "1.0 GB are left within the limit" in too_little.found
    assert "MemoryMax" in too_little.remedy


def test_a_bench_keeps_within_the_limit_of_its_container(monkeypatch: pytest.MonkeyPatch) -> None:
    left_bytes = 10**6
    assert available_memory_bytes() > left_bytes

    monkeypatch.setattr(cgroup, "left_bytes", lambda membership: left_bytes)

    assert available_memory_bytes() == left_bytes


def test_trainer_check_also_runs_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")

    assert sandbox.check_trainer().check == "trainer"


def test_without_a_home_folder_the_state_folder_is_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(Path, "home", no_home)

    with pytest.raises(UsageError, match="--state"):
        default_state()


CGROUP_FILES = {1: ("memory.limit_in_bytes", "memory.usage_in_bytes"), 2: ("memory.max", "memory.current")}
"""The files with a control group's memory limit and usage, in each version of Linux's interface."""


def write_cgroup(folder: Path, *, limit: int | str, used: int, stat: str | None = None, version: int = 2) -> None:
    """Write a control group's files. `stat` breaks the used memory down by kind."""
    limit_name, used_name = CGROUP_FILES[version]
    write_file(folder, limit_name, f"{limit}\n")
    write_file(folder, used_name, f"{used}\n")
    if stat is not None:
        write_file(folder, "memory.stat", f"{stat}\n")


def test_the_tightest_limit_of_control_groups_is_found(tmp_path: Path) -> None:
    membership = "0::/a/b\n"  # as in /proc/self/cgroup: this process is in the group b, inside the group a
    assert cgroup.left_bytes(membership, tmp_path) is None

    # Only the outer group has a limit. Its 15 bytes of cached files could be freed.
    write_cgroup(tmp_path / "a/b", limit="max", used=70)
    write_cgroup(tmp_path / "a", limit=100, used=80, stat="anon 60\ninactive_file 15")
    assert cgroup.left_bytes(membership, tmp_path) == 100 - 80 + 15

    write_cgroup(tmp_path / "a/b", limit=90, used=70)
    assert cgroup.left_bytes(membership, tmp_path) == 90 - 70

    # A container sees its own group as the root. Groups below it do not count, and no less than nothing is left.
    assert cgroup.left_bytes("0::/\n", tmp_path) is None
    write_cgroup(tmp_path, limit=30, used=50)
    assert cgroup.left_bytes("0::/\n", tmp_path) == 0


@pytest.mark.parametrize(
    ("version", "membership", "folder", "stat_prefix"), [(2, "0::/", "", ""), (1, "4:memory:/", "memory", "total_")]
)
def test_cached_files_count_as_free_and_shared_memory_does_not(
    tmp_path: Path, version: int, membership: str, folder: str, stat_prefix: str
) -> None:
    # The kernel's figure "file" includes shared memory, which cannot be freed.
    usage = {"file": 68, "shmem": 3, "active_file": 60, "inactive_file": 5, "active_anon": 5}
    stat = "\n".join(f"{stat_prefix}{kind} {size}" for kind, size in usage.items())
    write_cgroup(tmp_path / folder, limit=80, used=70, stat=stat, version=version)

    assert cgroup.left_bytes(membership, tmp_path) == 80 - 70 + usage["active_file"] + usage["inactive_file"]


def test_version_1_of_control_groups_is_known_too(tmp_path: Path) -> None:
    write_cgroup(tmp_path / "memory/a", limit=100, used=80, stat="total_inactive_file 5", version=1)

    assert cgroup.left_bytes("4:memory:/a\n3:cpuset:/\n0::/\n", tmp_path) == 100 - 80 + 5
    assert cgroup.left_bytes("4:cpu:/a\n", tmp_path) is None


def test_clock_synchronisation_check_is_never_an_error() -> None:
    finding = machine.check_clock_sync()

    assert finding.verdict is not Verdict.WRONG
    assert "clock" in finding.found


def test_free_port_is_good() -> None:
    assert check_ports([ANY_FREE_PORT]).verdict is Verdict.GOOD


def test_port_in_use_is_an_error_that_names_it() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        _, port = listener.getsockname()
        address = f"/ip4/127.0.0.1/tcp/{port}"

        finding = check_ports([ANY_FREE_PORT, Multiaddr(address)])

    assert finding.check == "ports"
    assert finding.verdict is Verdict.WRONG
    assert address in finding.found
    assert "Address already in use" in finding.found
    assert "ss -ltnp" in finding.remedy


def test_a_state_folder_that_does_not_exist_yet_is_judged_by_the_one_above_it(tmp_path: Path) -> None:
    assert str(tmp_path) in machine.check_disk(tmp_path / "not" / "yet").found


def test_unwritable_state_folder_is_an_error() -> None:
    finding = machine.check_disk(Path("/proc/1"))

    assert finding.verdict is Verdict.WRONG
    assert "--state" in finding.remedy


def test_low_open_file_limit_is_a_note_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    soft_and_hard_limit = (256, 4096)
    monkeypatch.setattr("resource.getrlimit", lambda which: soft_and_hard_limit)

    finding = machine.check_descriptors()

    assert finding.verdict is Verdict.NOTE
    assert "ulimit -n 4096" in finding.remedy


@pytest.mark.parametrize("level", levels.LADDER)
def test_every_level_below_confined_is_a_note_with_its_cause(level: str) -> None:
    """Confined is the strictest level of the trainer's sandbox."""
    finding = sandbox.judge_level(level, "because of this")

    assert (finding.verdict is Verdict.GOOD) == (level == levels.CONFINED)
    assert "because of this" in finding.found + finding.remedy


def test_trainer_check_starts_the_launcher_and_reports_a_level() -> None:
    finding = sandbox.check_trainer()

    assert finding.verdict is not Verdict.WRONG
    assert any(level in finding.found for level in levels.LADDER)


@pytest.mark.parametrize(("ahead_s", "text"), [(90.0, "90 s ahead of theirs"), (-90.0, "90 s behind theirs")])
def test_wrong_clock_is_an_error(ahead_s: float, text: str) -> None:
    against_two_peers = network.judge_clock([events.ClockWrong(ahead_s=ahead_s, peers=2)], answers=2)
    against_one_peer = network.judge_clock([events.ClockWrong(ahead_s=ahead_s, peers=1)], answers=1)

    assert against_two_peers.verdict is Verdict.WRONG
    assert against_two_peers.found == text
    assert against_one_peer.found == f"{text}, or theirs is wrong"


def test_clock_that_agrees_with_a_peer_is_good() -> None:
    assert network.judge_clock([], answers=1).verdict is Verdict.GOOD


def test_clock_without_a_comparison_is_only_a_note() -> None:
    assert network.judge_clock([], answers=0).verdict is Verdict.NOTE


@pytest.mark.parametrize(
    ("how", "verdict"), [("direct", Verdict.GOOD), ("behind NAT", Verdict.NOTE), ("unknown", Verdict.NOTE)]
)
def test_reachability_verdicts_have_a_remedy_unless_good(how: str, verdict: Verdict) -> None:
    finding = network.judge_reachability([events.Reachable(how=how, host="192.0.2.1", relays=(), asked=1, port=1)])

    assert finding.verdict is verdict
    assert bool(finding.remedy) == (verdict is not Verdict.GOOD)


def test_expiry_is_judged_by_the_newest_charter() -> None:
    # The sample charter was created so long ago that a million seconds have passed since, but not a billion.
    charter = change_charter(legacy_charter(3), run={"expires": CREATED_S + 10**6})
    enough_signers = MEMBER_KEYS[:9]
    extension = make_amendment(Run(charter).rules, enough_signers, run={"expires": CREATED_S + 10**9})
    server = BootstrapStandIn(MemoryNetwork(0), peer_identity(50), charter)
    address = Multiaddr(f"/ip4/127.0.0.1/tcp/1/p2p/{server.identity.peer_id}")

    async def check_servers_charter() -> Finding:
        doctor = make_request_only_caller(server.network, peer_identity(51), wire.Hello("", b""))
        return await check_charter(doctor, address)

    async def main() -> None:
        await server.open()
        before = await check_servers_charter()
        assert before.verdict is Verdict.WRONG
        assert "has expired" in before.found

        # The server now also offers the amendment, behind a document that the doctor has to skip.
        server.documents = (b"nonsense", extension)
        after = await check_servers_charter()
        assert after.verdict is Verdict.GOOD
        assert f"--run-id {Run(charter).id}" in after.found

    run_virtual(main())
