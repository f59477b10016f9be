"""`tapestry doctor`: its verdicts on given findings."""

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
from tests.simulation import CREATED_S, MEMBER_KEYS, make_charter, peer_identity
from tests.unit.node.discovery.bootstrap_stand_in import BootstrapStandIn, make_request_only_caller


def test_too_little_memory_is_an_error() -> None:
    assert machine.judge_memory(machine.MIN_MEMORY_BYTES, 8 * 10**9).verdict is Verdict.GOOD
    short = machine.judge_memory(machine.MIN_MEMORY_BYTES - 1, 8 * 10**9)
    assert short.verdict is Verdict.WRONG
    assert "of 8.0 GB" in short.found
    assert short.remedy


def test_the_limit_of_a_container_counts_where_it_is_tighter() -> None:
    assert machine.judge_memory(8 * 10**9, 16 * 10**9, 9 * 10**9) == machine.judge_memory(8 * 10**9, 16 * 10**9)
    short = machine.judge_memory(8 * 10**9, 16 * 10**9, 10**9)
    assert short.verdict is Verdict.WRONG
    assert "1.0 GB are left within the limit" in short.found
    assert "MemoryMax" in short.remedy
    assert machine.judge_memory(8 * 10**9, 16 * 10**9, 3 * 10**9).verdict is Verdict.GOOD


def test_a_bench_keeps_within_the_limit_of_its_container(monkeypatch: pytest.MonkeyPatch) -> None:
    free_bytes = available_memory_bytes()
    monkeypatch.setattr(cgroup, "left_bytes", lambda membership: 10**6)
    assert available_memory_bytes() == 10**6 < free_bytes


def test_trainer_check_also_runs_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    assert sandbox.check_trainer().check == "trainer"


def test_without_a_home_folder_the_state_folder_is_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    def homeless() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(Path, "home", homeless)
    with pytest.raises(UsageError, match="--state"):
        default_state()


def write(folder: Path, **files: object) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (folder / name.replace("__", ".")).write_text(f"{content}\n")


def test_the_tightest_limit_of_control_groups_is_found(tmp_path: Path) -> None:
    assert cgroup.left_bytes("0::/a/b\n", tmp_path) is None
    write(tmp_path / "a" / "b", memory__max="max", memory__current=70)
    write(tmp_path / "a", memory__max=100, memory__current=80, memory__stat="anon 60\ninactive_file 15")
    assert cgroup.left_bytes("0::/a/b\n", tmp_path) == 35
    write(tmp_path / "a" / "b", memory__max=90, memory__current=70)
    assert cgroup.left_bytes("0::/a/b\n", tmp_path) == 20
    assert cgroup.left_bytes("0::/\n", tmp_path) is None, "a container sees its own group as the root"
    write(tmp_path, memory__max=30, memory__current=50)
    assert cgroup.left_bytes("0::/\n", tmp_path) == 0


@pytest.mark.parametrize(
    ("membership", "folder", "limit", "used", "prefix"),
    [
        ("0::/", "", "memory__max", "memory__current", ""),
        ("4:memory:/", "memory", "memory__limit_in_bytes", "memory__usage_in_bytes", "total_"),
    ],
)
def test_cached_files_count_as_free_and_shared_memory_does_not(
    tmp_path: Path, membership: str, folder: str, limit: str, used: str, prefix: str
) -> None:
    figures = {"file": 68, "shmem": 3, "active_file": 60, "inactive_file": 5, "active_anon": 5}
    stat = "\n".join(f"{prefix}{name} {figure}" for name, figure in figures.items())
    write(tmp_path / folder, **{limit: 80, used: 70}, memory__stat=stat)
    assert cgroup.left_bytes(membership, tmp_path) == 75


def test_version_1_of_control_groups_is_known_too(tmp_path: Path) -> None:
    folder = tmp_path / "memory" / "a"
    write(folder, memory__limit_in_bytes=100, memory__usage_in_bytes=80, memory__stat="total_inactive_file 5")
    assert cgroup.left_bytes("4:memory:/a\n3:cpuset:/\n0::/\n", tmp_path) == 25
    assert cgroup.left_bytes("4:cpu:/a\n", tmp_path) is None


def test_clock_synchronisation_check_is_never_an_error() -> None:
    found = machine.check_clock_sync()
    assert found.verdict is not Verdict.WRONG
    assert "clock" in found.found


def test_port_in_use_is_an_error_that_names_it() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"
        found = check_ports([Multiaddr("/ip4/127.0.0.1/tcp/0"), Multiaddr(address)])
    assert (found.check, found.verdict) == ("ports", Verdict.WRONG)
    assert address in found.found
    assert "Address already in use" in found.found
    assert "ss -ltnp" in found.remedy
    assert check_ports([Multiaddr("/ip4/127.0.0.1/tcp/0")]).verdict is Verdict.GOOD


def test_a_state_folder_that_does_not_exist_yet_is_judged_by_the_one_above_it(tmp_path: Path) -> None:
    assert str(tmp_path) in machine.check_disk(tmp_path / "not" / "yet").found


def test_unwritable_state_folder_is_an_error() -> None:
    found = machine.check_disk(Path("/proc/1"))
    assert found.verdict is Verdict.WRONG
    assert "--state" in found.remedy


def test_low_open_file_limit_is_a_note_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine.resource, "getrlimit", lambda which: (256, 4096))
    found = machine.check_descriptors()
    assert found.verdict is Verdict.NOTE
    assert "ulimit -n 4096" in found.remedy


@pytest.mark.parametrize("level", levels.LADDER)
def test_every_level_below_confined_is_a_note_with_its_cause(level: str) -> None:
    found = sandbox.judge_level(level, "because of this")
    assert (found.verdict is Verdict.GOOD) == (level == levels.CONFINED)
    assert "because of this" in found.found + found.remedy


def test_trainer_check_starts_the_launcher_and_reports_a_level() -> None:
    found = sandbox.check_trainer()
    assert found.verdict is not Verdict.WRONG
    assert any(level in found.found for level in levels.LADDER)


@pytest.mark.parametrize(("ahead_s", "word"), [(90.0, "90 s ahead of theirs"), (-90.0, "90 s behind theirs")])
def test_wrong_clock_is_an_error(ahead_s: float, word: str) -> None:
    found = network.judge_clock([events.ClockWrong(ahead_s=ahead_s, peers=2)], 2)
    assert found.verdict is Verdict.WRONG
    assert found.found == word
    alone = network.judge_clock([events.ClockWrong(ahead_s=ahead_s, peers=1)], 1)
    assert alone.found == f"{word}, or theirs is wrong", "of two clocks one is wrong"
    assert network.judge_clock([], 1).verdict is Verdict.GOOD


def test_clock_without_a_comparison_is_only_a_note() -> None:
    assert network.judge_clock([], 0).verdict is Verdict.NOTE


@pytest.mark.parametrize(
    ("how", "verdict"),
    [
        ("direct", Verdict.GOOD),
        ("behind NAT", Verdict.NOTE),
        ("unknown", Verdict.NOTE),
    ],
)
def test_reachability_verdicts_have_a_remedy_unless_good(how: str, verdict: Verdict) -> None:
    found = network.judge_reachability([events.Reachable(how=how, host="192.0.2.1", relays=(), asked=1)])
    assert found.verdict is verdict
    assert (verdict is Verdict.GOOD) == (found.remedy == "")


def test_expiry_is_judged_by_the_newest_charter() -> None:
    charter = change_charter(make_charter(3), run={"expires": CREATED_S + 10**6})
    extended = make_amendment(Run(charter).rules, MEMBER_KEYS[:9], run={"expires": CREATED_S + 10**9})
    door = BootstrapStandIn(MemoryNetwork(0), peer_identity(50), charter)
    address = Multiaddr(f"/ip4/127.0.0.1/tcp/1/p2p/{door.identity.peer_id}")

    async def asked() -> Finding:
        return await check_charter(
            make_request_only_caller(door.network, peer_identity(51), wire.Hello("", b"")), address
        )

    async def main() -> None:
        await door.open()
        over = await asked()
        assert over.verdict is Verdict.WRONG
        assert "has expired" in over.found
        door.documents = (b"nonsense", extended)
        going = await asked()
        assert going.verdict is Verdict.GOOD
        assert f"--run-id {Run(charter).id}" in going.found

    run_virtual(main())
