"""`swarm.join` enforces the data policy for a user's own loop, before it starts a node.

A *policy* (`policy.toml`) gives every data set a label, such as open or sovereign. Without one, a peer has the default
policy `OPEN_ONLY`. That is enough for an open run, which anybody may join, but not for a run of named members.
"""

from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

import swarm
from peers.data.new_policy import format_policy
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Admission, Region
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.charter.signing import SignedCharter
from swarm.diloco import library
from swarm.node.lifecycle.config import NodeConfig, require_label
from swarm.node.lifecycle.credentials import Credentials
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import OPEN_ONLY, Dataset
from swarm.sovereignty.uses import Use
from tests.unit.charter import samples

MEMBERS_CHARTER = samples.charter()
OPEN_CHARTER = msgspec.structs.replace(MEMBERS_CHARTER, admission=Admission(kind="open"))
UNUSED_SERVER = "/ip4/127.0.0.1/tcp/1/p2p/x"
"""Joining is refused before anything dials this address."""


def make_dataset(label: Label, residency: str) -> Dataset:
    return Dataset(
        name="d",
        files=("*.txt",),
        label=label,
        residency=residency,
        licence="CC0-1.0",
        language="de",
        uses=(Use.SHARED_BASE,),
    )


def test_joining_a_members_run_without_a_policy_is_refused(tmp_path: Path) -> None:
    files.write(tmp_path / "charter.toml", SignedCharter(charter=MEMBERS_CHARTER))

    with pytest.raises(swarm.UnlabelledDataError, match=r"policy\.toml"):
        swarm.join(charter=tmp_path / "charter.toml", bootstrap=[UNUSED_SERVER])


def test_only_an_open_run_accepts_data_without_a_policy() -> None:
    own_policy_digest = "ab" * 32

    require_label(OPEN_ONLY.digest, OPEN_CHARTER)
    require_label(own_policy_digest, MEMBERS_CHARTER)
    with pytest.raises(swarm.UnlabelledDataError, match=r"members' run.*policy\.toml"):
        require_label(OPEN_ONLY.digest, MEMBERS_CHARTER)


def test_a_policy_that_demands_isolation_is_not_met_by_a_plain_loop(tmp_path: Path) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text('version = 2\ndataset = []\nisolation = "network namespace"\n')

    message = 'demands isolation "network namespace", this machine reaches "none".*tapestry join --trainer'
    with pytest.raises(swarm.PolicyError, match=message):
        swarm.join(bootstrap=[UNUSED_SERVER], policy=policy)


def test_sovereign_data_stays_in_its_jurisdiction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.node.lifecycle.credentials.unix_s", lambda: samples.CREATED_S + 1.0)
    datasets = [make_dataset(Label.SOVEREIGN, residency="FR"), make_dataset(Label.OPEN, residency="JP")]
    restrictions = join_all(restrictions_of(dataset, "none") for dataset in datasets)
    config = NodeConfig(join=(), state=str(tmp_path), jurisdiction="DE", restrictions=restrictions)
    credentials = Credentials(config, tmp_path, samples.identity(5), lambda _: None)

    with pytest.raises(swarm.PolicyError, match="sovereign data of FR may not be used by a peer in DE"):
        credentials.passport(Run(OPEN_CHARTER))


def test_loop_with_sovereign_data_is_warned_of_a_worldwide_region(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    world = Region(name="world", jurisdictions=("DE", UNNAMED_JURISDICTION))
    signed = SignedCharter(charter=msgspec.structs.replace(OPEN_CHARTER, regions=(world,)))
    monkeypatch.setattr(library, "_start_node", lambda config: (None, signed))
    monkeypatch.setattr(library, "Swarm", Mock())
    policy = tmp_path / "policy.toml"
    policy.write_text(format_policy([make_dataset(Label.SOVEREIGN, "DE")]), "utf-8")

    swarm.join(bootstrap=[UNUSED_SERVER], policy=policy, state=tmp_path / "state")

    assert "your text is sovereign, but this run has one region for the whole world" in caplog.text
