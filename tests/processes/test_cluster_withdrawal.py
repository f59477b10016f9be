"""Withdraws a data set from a real gateway and its job, in a run of three members, by following each message."""

import shutil
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.long import LAB
from tests.processes.charters import SHORT_ROUNDS, write_model_config
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, run_json, unwrap, wait_for_bootstrap
from tests.processes.credentials import DATASET_TABLE, write_labelled_text
from tests.processes.examples import CLUSTER_JOB_EXAMPLE
from tests.processes.starting import start_bootstrap, start_join, start_script

TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1")


class Consortium:
    """Berlin has a cluster, and Bonn and Kiel have a machine each."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        members = [f"--member={name}=DE" for name in ("berlin", "bonn", "kiel")]
        config = write_model_config(Path.cwd())
        run_json("found", "run", "--name=run", *members, "--config", config, "--tflops=0.05", *SHORT_ROUNDS)
        self._server = start_bootstrap(cleanup, Path("server"), "run/charter.toml", "--json")
        self._invitations = wait_for_bootstrap(self._server)["invitations"]
        write_labelled_text(Path("text"), "text")
        for member in ("bonn", "kiel"):
            self.start_machine(member, state=member)

    @property
    def invite(self) -> str:
        """The run's invite, which the server prints once all members have signed."""
        return self._server.output.partition("the run's invite: ")[2].split()[0]

    def start_machine(self, member: str, *options: object, state: str) -> Peer:
        return self._join(member, state, "--data=text", *STAND_IN_TRAINER, *options)

    def start_gateway(self, *data_sets: str) -> Peer:
        Path("policy").mkdir(exist_ok=True)
        tables = "".join(DATASET_TABLE.format(name=name) for name in data_sets)
        Path("policy/policy.toml").write_text(f"version = 2\n{tables}")
        return self._join("berlin", "berlin", "--data=policy", "--cluster=shared")

    def start_job(self) -> RunningCommand:
        options = ("shared", "--config=shared/model/config.json", "--text=text")
        job = start_script(self._cleanup, TORCHRUN, CLUSTER_JOB_EXAMPLE, *options)
        self._cleanup.callback(job.end, signal.SIGTERM)  # a killed torchrun would leave its rank behind
        return job

    def _join(self, member: str, state: str, *options: object) -> Peer:
        peer = start_join(self._cleanup, Path(state).absolute(), self._invitations[member], "--yes", *options)
        self._cleanup.callback(lambda: print(f"{state}:", peer.output[-4000:]))
        return peer


@LAB
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("in_tmp_path")
def test_cluster_withdraws_a_data_set_and_retrains_without_it(cleanup: ExitStack) -> None:
    run = Consortium(cleanup)
    gateway = run.start_gateway("manuals")
    job = run.start_job()
    first_round = gateway.wait_for_own_update().round  # The job may have read the letters before its policy named them.
    assert gateway.end(signal.SIGINT) == 0
    gateway = run.start_gateway("manuals", "letters")
    named_round = gateway.wait_for_own_update(after_round=first_round).round

    # The gateway ends, and the statement is signed.
    withdraw = ("run", "withdraw", run.invite, "letters", "--identity=berlin-member.key", "--state=berlin")
    stated = run_json(*withdraw)
    print(stated)
    assert gateway.end() == 1
    assert "'letters' is withdrawn" in unwrap(gateway.output)
    assert stated["is_stated"]
    assert stated["proposal"] is None
    assert stated["rounds"][0] == first_round

    # It starts again only without the earlier job and without the data set.
    refused = run.start_gateway("manuals")
    assert refused.end() == 1
    assert "Stop the job" in unwrap(refused.output)
    job.end(signal.SIGTERM)
    shutil.rmtree("shared/jobs")
    refused = run.start_gateway("manuals", "letters")
    assert refused.end() == 1
    assert "'letters' is withdrawn" in unwrap(refused.output)
    gateway = run.start_gateway("manuals")
    run.start_job()
    gateway.wait_for_own_update(after_round=named_round)

    # The run returns to the base that the gateway has kept, and the new job trains on.
    proposed = run_json(*withdraw)
    print(proposed)
    assert proposed["round"] == first_round - 1
    for member in ("bonn", "kiel"):
        run_json("run", "sign", run.invite, f"--identity={member}-member.key", "--proposal", proposed["proposal"])
    assert gateway.wait_for(events.ChainSwitched).fork_round == first_round - 1
    earlier_rounds = gateway.events_of(events.RoundCommitted)
    gateway.wait_for(
        events.RoundCommitted, lambda event: event not in earlier_rounds and gateway.id in event.contributors
    )
    assert run_json(*withdraw)["rounds"] == []

    # A new state folder of that member waits for its operator.
    newcomer = run.start_machine("berlin", "--member-key=berlin-member.key", state="new")
    newcomer.wait_for(events.UpdateDenied, lambda event: "tapestry audit acknowledge" in event.reason)
    assert not any(entry["permit"].startswith("permit/update/") for entry in newcomer.ledger())
    assert run_json("audit", "acknowledge", "--state=new")["acknowledged"] == [stated["id"]]
    newcomer.wait_for_own_update()
