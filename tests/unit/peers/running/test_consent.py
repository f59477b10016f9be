"""Before a peer takes part, it summarises what the run will cost this machine, and asks for consent once.

If memory is short, the node keeps the model's vectors in files, which wears the disk and so needs consent of its own.
The trainer's *memory mode* is "float32", "lean" or "streamed", in falling order of the GPU memory that it needs.
"""

import re
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import ANY, create_autospec

import msgspec
import pytest
from rich.cells import cell_len

from peers.machine.accelerator import Device
from peers.machine.contention import Contention
from peers.machine.fit import hypothetical_peer
from peers.machine.resources import Resources
from peers.machine.sandbox_level import HIGHEST
from peers.running import configs
from peers.running.options import PeerOptions
from peers.running.run import ask_to_take_part
from peers.running.run_summary import summarise_run
from swarm import events
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Corpus, Region, SecureSum, Training
from swarm.charter.needs import with_needs
from swarm.node.lifecycle.preflight_process import Findings
from swarm.sovereignty.labels import Label
from swarm.sovereignty.worldwide import travels_worldwide
from swarm.storage.document_files import file_name
from swarm.storage.placement import IN_FILES, IN_MEMORY
from tests.governing import change_charter, make_amendment
from tests.simulated.acceptance.gated_peer import dataset_table, write_data_folder
from tests.unit.charter import samples
from tests.unit.peers.machine.charters import large_charter
from tests.unit.peers.running.command_lines import BY_INVITE_AND_BY_ADDRESS, INVITE
from tests.unit.peers.running.members_machine import KEY_FILE, PASSPORT_FILE, PEER, MembersMachine, StartedPeer
from tests.unit.peers.running.recorded_screen import RecordedScreen

CHARTER = with_needs(change_charter(large_charter(), training=Training(waits=False, round_seconds=300.0)))
GB = 10**9
AMPLE_MEMORY = "--memory-gb 64"
SCARCE_MEMORY = "--memory-gb 6"
QUESTION = "Take part"
WORLDWIDE_CHARTER = msgspec.structs.replace(CHARTER, regions=(Region(name="world", jurisdictions=("FR", "JP", "ZZ")),))
WORLDWIDE_WARNING = "your text is sovereign, but this run has one region for the whole world"


class Hardware:
    """Answers a peer's three probes of its machine: for a GPU, for free memory, and for a sandbox that works."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.gpu = Device(kind="cuda", name="a card", memory_bytes=12 * GB, precisions=("bf16",))
        self.sandbox = HIGHEST
        monkeypatch.setattr(configs, "find", lambda *_: self.gpu)
        monkeypatch.setattr(configs, "measure_resources", self._grant_all_memory)
        monkeypatch.setattr(
            configs, "choose_level", lambda _device, ranks, *_, **__: replace(self.sandbox, ranks=ranks)
        )

    def _grant_all_memory(self, _state: Path, device: Device, granted_bytes: int) -> Resources:
        return Resources(memory_bytes=granted_bytes, is_user_limit=True, accelerator_bytes=device.memory_bytes)


@pytest.fixture
def hardware(monkeypatch: pytest.MonkeyPatch) -> Hardware:
    return Hardware(monkeypatch)


@pytest.fixture
def pc(hardware: Hardware, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MembersMachine:
    """A PC with a GPU of 12 GB and a folder of text, which has as much memory as `--memory-gb` says."""
    monkeypatch.chdir(tmp_path)
    write_data_folder(tmp_path / "data", dataset_table())
    return MembersMachine(monkeypatch, CHARTER, command="join --data data --state state")


def assert_trains_on_one_gpu(peer: StartedPeer, *, placement: object, memory_mode: str = "auto") -> None:
    assert peer.node.placement == placement
    assert peer.trainer.options.memory_mode == memory_mode
    assert peer.trainer.options.devices == 1


def write_large_unreadable_file() -> None:
    Path("data/report.odt").write_bytes(bytes(10**6))


def test_a_shared_machine_watches_for_games_only_on_the_gpus_that_it_trains_on(
    pc: MembersMachine, hardware: Hardware, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The real watcher would poll this machine's driver and battery, in a thread that never ends.
    watcher_class = create_autospec(Contention)
    watcher_class.return_value.reason = ""
    monkeypatch.setattr("peers.running.run.Contention", watcher_class)
    hardware.gpu = replace(hardware.gpu, count=2, uuids=("fast", "slow"))

    pc.start(f"{INVITE} {AMPLE_MEMORY} --machine shared --devices 1")

    watcher_class.assert_called_once_with(card_bytes=12 * GB, uuids=("fast",), is_paused_anyway=ANY)
    is_paused_anyway = watcher_class.call_args.args[-1]
    assert is_paused_anyway() is False


@BY_INVITE_AND_BY_ADDRESS
def test_summary_names_the_memory_mode_if_memory_suffices(pc: MembersMachine, run_locator: str) -> None:
    output = pc.run(f"{run_locator} {AMPLE_MEMORY} --verbose").stdout

    assert "in lean mode" in output
    assert "its vectors are kept in memory" in output
    (peer,) = pc.started
    assert_trains_on_one_gpu(peer, placement=IN_MEMORY)


@BY_INVITE_AND_BY_ADDRESS
def test_one_of_several_small_gpus_trains_in_streamed_mode(
    pc: MembersMachine, hardware: Hardware, run_locator: str
) -> None:
    hardware.gpu = replace(hardware.gpu, memory_bytes=4 * GB, count=2)

    output = pc.run(f"{run_locator} {AMPLE_MEMORY} --verbose").stdout

    assert "in streamed mode" in output
    (peer,) = pc.started
    assert_trains_on_one_gpu(peer, placement=IN_MEMORY, memory_mode="streamed")


@BY_INVITE_AND_BY_ADDRESS
@pytest.mark.parametrize(("terminal_input", "option"), [(None, ""), ("", "--yes")], ids=["no terminal", "--yes"])
def test_unattended_peer_reports_the_disk_writes_and_continues(
    pc: MembersMachine, run_locator: str, terminal_input: str | None, option: str
) -> None:
    # The second start differs in that it already has the charter.
    for start_count in (1, 2):
        output = pc.run(f"{run_locator} {SCARCE_MEMORY} {option}", terminal_input=terminal_input).stdout

        assert output.count("TB of writes a day") == 1
        assert "of memory for the peer, none is kept in a file" in output
        assert QUESTION not in output
        assert len(pc.started) == start_count
        assert_trains_on_one_gpu(pc.started[-1], placement=IN_FILES)


@BY_INVITE_AND_BY_ADDRESS
def test_question_about_disk_writes_defaults_to_no(pc: MembersMachine, run_locator: str) -> None:
    declined = pc.run(f"{run_locator} {SCARCE_MEMORY}", terminal_input="\n")
    assert "a day to this disk? [y/N]" in declined.stdout
    assert declined.exit_code == 0
    assert not pc.started

    agreed = pc.run(f"{run_locator} {SCARCE_MEMORY}", terminal_input="y\n")
    assert agreed.exit_code == 0
    (peer,) = pc.started
    assert_trains_on_one_gpu(peer, placement=IN_FILES)


def amend(**tables: object) -> None:
    """Put an amendment into the state folder, as a node does that has received one."""
    members = (samples.ADA, samples.BO, samples.CY)
    amendment = make_amendment(Rules.genesis(CHARTER), members, **tables)
    Path("state/governance").mkdir(parents=True, exist_ok=True)
    Path("state/governance", file_name(amendment)).write_bytes(amendment)


@BY_INVITE_AND_BY_ADDRESS
def test_the_machine_must_fit_the_amended_charter(pc: MembersMachine, run_locator: str) -> None:
    options = f"{run_locator} {AMPLE_MEMORY} --upload-limit 200"
    pc.start(options)

    amend(deadlines={"ceiling_s": CHARTER.deadlines.ceiling_s / 4})

    assert "rounds do not wait for a peer that sends less than" in pc.run(options).stderr


def test_the_write_cap_follows_an_amendment_while_the_peer_runs(
    pc: MembersMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Contention, "watch", lambda *_: None)  # It would watch for games for ever.
    peer = pc.start(f"{INVITE} {SCARCE_MEMORY} --machine shared").supervisor
    one_round = events.Stamped(at=0, event=events.CaughtUp(from_round=1, to_round=2, replayed=True))
    peer.announce(one_round)
    counted_writes = Path("state/writes.json").read_bytes()

    amend(training={"round_seconds": 86_400.0})  # One round a day wears no disk.
    peer.announce(events.Stamped(at=0, event=events.RulesInForce(round=2, epoch=1, revocations=0)))
    peer.announce(one_round)

    assert Path("state/writes.json").read_bytes() == counted_writes


def test_a_disk_without_room_for_the_runs_text_is_warned_of(
    hardware: Hardware, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(configs, "measure_resources", lambda *_: Resources(memory_bytes=64 * GB, disk_bytes=500 * GB))
    corpus = Corpus(name="web", digest="c" * 64, bytes=1000 * GB, tokens=10**9, licences=("CC0-1.0",))
    charter = change_charter(CHARTER, model={"tokenizer_digest": "d" * 64}, data={"corpora": (corpus,)})
    monkeypatch.setattr("peers.running.supervisor.Peer.begin", lambda _: None)  # It would start a real trainer.
    volunteer = MembersMachine(monkeypatch, with_needs(charter), "join")

    assert "lower --data-disk" not in volunteer.run(f"{INVITE} --state state").stdout
    assert "lower --data-disk" in volunteer.run(f"{INVITE} --state state --data-disk 490").stdout
    assert len(volunteer.started) == 2


@pytest.fixture
def sovereign_pc(hardware: Hardware, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MembersMachine:
    """A PC with sovereign text, for a run whose only region is the world."""
    monkeypatch.chdir(tmp_path)
    write_data_folder(tmp_path / "data", dataset_table(label="sovereign", residency="FR"))
    return MembersMachine(monkeypatch, WORLDWIDE_CHARTER, command=f"join --data data --state state {AMPLE_MEMORY}")


@BY_INVITE_AND_BY_ADDRESS
def test_worldwide_updates_of_sovereign_text_need_consent_once(sovereign_pc: MembersMachine, run_locator: str) -> None:
    for _ in range(2):  # The second start differs in that it already has the charter.
        declined = sovereign_pc.run(run_locator, terminal_input="\n").stdout

        before_question, question = declined.split(QUESTION)
        assert WORLDWIDE_WARNING in before_question
        assert "and send updates worldwide? [y/N]" in question
        assert not sovereign_pc.started

    sovereign_pc.run(run_locator, terminal_input="y\n")
    assert QUESTION not in sovereign_pc.run(run_locator, terminal_input="").stdout
    assert len(sovereign_pc.started) == 2


@BY_INVITE_AND_BY_ADDRESS
def test_script_is_warned_of_worldwide_updates_and_continues(sovereign_pc: MembersMachine, run_locator: str) -> None:
    output = sovereign_pc.run(run_locator).stdout

    assert output.count(WORLDWIDE_WARNING) == 1
    assert len(sovereign_pc.started) == 1
    assert "send updates worldwide?" in sovereign_pc.run(run_locator, terminal_input="n\n").stdout


def test_open_text_borders_and_secure_sums_need_no_consent_to_worldwide_updates() -> None:
    with_secure_sums = msgspec.structs.replace(WORLDWIDE_CHARTER, aggregation=SecureSum())

    assert travels_worldwide(Label.CONTROLLED, WORLDWIDE_CHARTER)
    assert not travels_worldwide(Label.OPEN, WORLDWIDE_CHARTER)
    assert not travels_worldwide(Label.SOVEREIGN, CHARTER)
    assert not travels_worldwide(Label.SOVEREIGN, with_secure_sums)


def test_summary_and_question_fit_into_six_lines_of_a_terminal(pc: MembersMachine) -> None:
    wide_name = "塔" * 40

    lines = pc.run(f"{INVITE} {AMPLE_MEMORY} --name {wide_name}", terminal_input="n\n").stdout.splitlines()

    assert len(lines) == 6
    assert max(cell_len(line) for line in lines) < 80
    assert "can reveal" in lines[2]
    assert not pc.started


def test_consent_is_asked_again_only_for_new_terms(pc: MembersMachine) -> None:
    shutil.copytree("data", "letters")
    first_terms = AMPLE_MEMORY
    other_text = f"{AMPLE_MEMORY} --data letters"
    heavy_disk_writes = SCARCE_MEMORY
    pc.run(f"{INVITE} {first_terms}", terminal_input="n\n")  # a refusal is not remembered

    for terms in (first_terms, other_text, heavy_disk_writes):
        first_output = pc.run(f"{INVITE} {terms}", terminal_input="y\n").stdout
        second_output = pc.run(f"{INVITE} {terms}", terminal_input="").stdout

        assert f"{QUESTION} (limits: --monthly-gb, --hours" in first_output
        assert QUESTION not in second_output
        assert "A month" not in second_output  # the summary's line about the costs

    assert len(pc.started) == 3 * 2


@BY_INVITE_AND_BY_ADDRESS
def test_files_that_are_left_out_are_named_once_before_the_question(pc: MembersMachine, run_locator: str) -> None:
    write_large_unreadable_file()

    output = pc.run(f"{run_locator} {SCARCE_MEMORY}", terminal_input="y\n").stdout

    before_question, after_question = output.split(QUESTION)
    assert before_question.count("most of the data is left out") == 1
    assert "report.odt" in before_question
    assert "report.odt" not in after_question
    assert len(pc.started) == 1


@pytest.mark.usefixtures("pc")
def test_service_install_names_left_out_files_before_the_costs() -> None:
    write_large_unreadable_file()
    state = Path("state")
    options = PeerOptions(
        invite=INVITE, data=Path("data"), memory_gb=64, identity=KEY_FILE, passport=PASSPORT_FILE, state=state
    )
    recorded = RecordedScreen(state)

    ask_to_take_part(options, recorded.screen)

    before_costs, _ = recorded.printed.split("A month")
    assert "report.odt" in before_costs


def test_weak_sandbox_and_wrong_clock_are_reported_before_the_question(pc: MembersMachine, hardware: Hardware) -> None:
    # The user has agreed before, but with a stronger sandbox.
    pc.start(f"{INVITE} {AMPLE_MEMORY}")
    hardware.sandbox = replace(HIGHEST, level="system call filter")
    findings = Findings(peer_id=PEER.peer_id, clock=events.ClockWrong(ahead_s=600.0, peers=1))
    pc.findings = msgspec.json.decode(msgspec.json.encode(findings), type=Findings)  # as from another process

    output = pc.run(f"{INVITE} {AMPLE_MEMORY}", terminal_input="n\n").stdout

    before_question, _ = output.split(QUESTION)
    assert hardware.sandbox.sentence in before_question
    assert "clock is 10.0 minutes ahead" in before_question


def read_monthly_traffic(cost_line: str) -> float:
    """Return the lower end of the traffic, in whichever unit the line has it."""
    return float(re.findall(r"A month: power, ([\d.]+)", cost_line)[0])


@pytest.mark.parametrize(
    ("gpu_gb", "batch_size", "verdict"),
    [
        pytest.param(12, 32, "can help", id="GPU"),
        pytest.param(0, 1, "little", id="CPU with small batches"),
        pytest.param(0, 32, "too slow", id="CPU with large batches"),
    ],
)
def test_the_summary_judges_the_machine_and_follows_its_limits(gpu_gb: int, batch_size: int, verdict: str) -> None:
    charter = change_charter(
        CHARTER, training={"batch_size": batch_size, "sequence_length": 2048}, run={"name": "長" * 60}
    )
    findings = Findings(peer_id=PEER.peer_id, peers=50, tokens_per_s=1500.0)
    machine = hypothetical_peer(gpu_gb, memory_gb=64)

    lines, is_useful = summarise_run(PeerOptions(), charter, findings, machine)
    lines_at_night, _ = summarise_run(PeerOptions(hours="22-7"), charter, findings, machine)
    lines_with_cap, _ = summarise_run(PeerOptions(monthly_gb=500), charter, findings, machine)
    _, is_useful_without_training = summarise_run(PeerOptions(no_trainer=True), charter, findings, machine)

    _run_line, role_line, _text_line, cost_line = lines
    assert verdict in role_line
    assert is_useful == (verdict != "too slow")
    assert is_useful_without_training
    assert max(cell_len(line) for line in lines) < 80
    assert "power, 500 GB traffic" in lines_with_cap[-1]
    nine_hours_share = read_monthly_traffic(cost_line) * 9 / 24
    assert read_monthly_traffic(lines_at_night[-1]) == pytest.approx(nine_hours_share, abs=0.1)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--memory-mode lean --split parts", "shards float32 weights"),
        ("--memory-mode streamed --device cpu", "through an accelerator"),
        ("--memory-mode streamed --devices 2", "uses one accelerator"),
        ("--memory-mode lean --trainer python", "for the built-in trainer"),
        ("--memory-gb nan", "--memory-gb nan: give"),
        ("--memory-gb -1", "--memory-gb -1: give"),
    ],
)
def test_options_that_cannot_work_are_refused_at_once(pc: MembersMachine, options: str, cause: str) -> None:
    outcome = pc.run(f"{INVITE} {options}")

    assert outcome.exit_code == 2
    assert cause in outcome.stderr
    assert not Path("state").exists()


def trainer_set_up(memory_mode: str) -> events.TrainerSetUp:
    return events.TrainerSetUp(
        device="cuda",
        name="a card",
        memory_bytes=10 * GB,
        precision="bf16",
        batch=2,
        micro_batch=1,
        rung=memory_mode,  # the event's name for it
        reason=f"in {memory_mode} mode",
    )


def test_a_memory_mode_other_than_the_announced_one_is_shown_once(tmp_path: Path) -> None:
    recorded = RecordedScreen(tmp_path)
    recorded.screen.memory_mode = "lean"

    for memory_mode in ("lean", "streamed", "streamed"):
        recorded.see(trainer_set_up(memory_mode))

    assert recorded.printed == "the trainer is now in streamed mode\n"


@pytest.mark.parametrize(
    ("script", "other_key", "exposed_key"),
    [
        ("train.py", None, str(KEY_FILE)),
        ("train.py", "state-member.key", "state-member.key"),
        ("own/train.py", "own/run-founder.key", "own/run-founder.key"),
        ("own/train.py", "state-member.key", None),
    ],
)
def test_keys_that_a_script_can_read_are_named_before_the_question(
    pc: MembersMachine, script: str, other_key: str | None, exposed_key: str | None
) -> None:
    Path("own").mkdir()
    Path(script).touch()
    if other_key:
        Path(other_key).touch()

    output = pc.run(f"{INVITE} {AMPLE_MEMORY} --trainer 'python {script}'", terminal_input="n\n").stdout

    before_question = output[: output.index(QUESTION)]
    assert ("can read secret keys" in before_question) == (exposed_key is not None)
    if exposed_key:
        assert str(Path(exposed_key).resolve()) in before_question
