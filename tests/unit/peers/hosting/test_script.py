"""`swarm.start` founds a run from a model, and resumes it. Stand-ins replace the server's process and the node."""

import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock, patch

import pytest
import torch
from torch import nn

import swarm
from peers.hosting import script
from peers.hosting.server import ServerProcess
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN
from swarm.charter import files
from swarm.diloco.handle import Swarm
from swarm.errors import LineageError
from swarm.identity.key import Identity
from swarm.net.invite import Invite, encode, secret_in
from swarm.node.lifecycle.state_lock import StateLock

ADDRESS = "/ip4/203.0.113.7/tcp/31337"
PRIVATE_VALUE = 123.456


def make_model(hidden: int = 4) -> nn.Module:
    model = nn.ModuleDict({"body": nn.Linear(4, hidden), "head": nn.Linear(hidden, 2)})
    nn.init.constant_(model["head"].weight, PRIVATE_VALUE)
    return model


@dataclass
class Host:
    folder: Path
    server: MagicMock
    join: Mock

    def start(self, model: nn.Module, **options: object) -> Swarm:
        return swarm.start(model, state=self.folder, **options)

    def has_private_value(self) -> bool:
        value = torch.tensor(PRIVATE_VALUE).numpy().tobytes()
        return any(value in file.read_bytes() for file in self.folder.rglob("*") if file.is_file())


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    folder = tmp_path / "run"
    server = MagicMock(spec=ServerProcess, state=folder / "server")
    server.__exit__.return_value = None

    def announce() -> str:
        """Return an invite that names this server, and another one that differs at every start."""
        (server_id,) = files.read(folder / "charter.toml").charter.genesis.peers
        addresses = (f"{ADDRESS}/p2p/{server_id}", f"{ADDRESS}/p2p/{Identity.generate().peer_id}")
        return encode(Invite("a5" * 32, addresses))

    server.wait_until_listening.side_effect = announce

    def attach(invite: str, **_: object) -> Swarm:
        run = Swarm(Mock(), files.read(folder / "charter.toml"))
        run.invite = invite
        return run

    join = Mock(side_effect=attach)
    with patch.object(script, "ServerProcess", return_value=server), patch.object(script, "join", join):
        yield Host(folder, server, join)


def test_the_run_admits_only_members_and_its_invite_has_the_secret(host: Host) -> None:
    with host.start(make_model()) as run:
        secret_file = host.folder / "invite.secret"
        assert run.charter.admission.kind == "member"
        assert secret_in(run.invite) == secret_file.read_bytes()
        assert stat.S_IMODE(secret_file.stat().st_mode) == 0o600
        host.server.__exit__.assert_not_called()
    host.server.__exit__.assert_called_once()


def test_the_second_start_resumes_with_the_same_invite(host: Host) -> None:
    with host.start(make_model()) as first:
        pass
    with host.start(make_model()) as second:
        assert (second.run_id, second.invite) == (first.run_id, first.invite)


@pytest.mark.parametrize(("hidden", "local"), [(5, ()), (4, ["head"])])
def test_a_changed_model_is_refused_before_anything_is_served(host: Host, hidden: int, local: list[str]) -> None:
    host.start(make_model()).close()

    with pytest.raises(swarm.ModelError, match=r"founded for other tensors.*another state="):
        host.start(make_model(hidden), local=local)

    host.server.__enter__.assert_called_once()


@pytest.mark.parametrize(("local", "is_shared"), [((), True), (["head"], False)])
def test_only_shared_tensors_reach_the_runs_folder(host: Host, local: list[str], is_shared: bool) -> None:
    host.start(make_model(), local=local).close()

    assert host.has_private_value() == is_shared


def test_a_tensor_that_is_tied_to_a_local_one_is_left_out_too(host: Host) -> None:
    model = make_model(hidden=2)
    model["tail"] = nn.Linear(2, 2)
    model["tail"].weight = model["head"].weight

    host.start(model, local=["tail"]).close()

    assert not host.has_private_value()


@pytest.mark.parametrize(("local", "message"), [(["haed"], "did you mean 'head'"), (["*"], "no parameters to share")])
def test_unusable_patterns_are_refused_before_anything_is_written(host: Host, local: list[str], message: str) -> None:
    with pytest.raises(swarm.TapestryError, match=message):
        host.start(make_model(), local=local)

    assert not any(host.folder.parent.iterdir())


@pytest.mark.parametrize("is_resumed", [False, True])
def test_local_tensors_that_only_wrap_names_are_refused_and_only_a_new_run_is_removed(
    host: Host, is_resumed: bool
) -> None:
    model = make_model()
    if is_resumed:
        host.start(model).close()

    with pytest.raises(swarm.UsageError, match=r"swarm\.start\(model, local=\['head'\]\)"), host.start(model) as run:
        run.wrap(model, torch.optim.AdamW(model.parameters()), local=["head"])

    assert host.folder.exists() == is_resumed


def test_a_wrapper_does_not_hide_that_a_local_tensor_is_in_the_initial_weights(host: Host) -> None:
    model = make_model()

    with pytest.raises(swarm.UsageError, match="initial weights would share"), host.start(model) as run:
        run.wrap(nn.ModuleDict({"net": model}), torch.optim.AdamW(model.parameters()), local=["net.head"])


def test_a_run_resumes_with_a_wrapper_around_its_model(host: Host) -> None:
    with host.start(make_model()) as first:
        pass
    with host.start(nn.ModuleDict({"net": make_model()})) as second:
        assert second.run_id == first.run_id


def test_a_folder_with_other_files_is_left_alone(host: Host) -> None:
    host.folder.mkdir()
    (host.folder / "notes.txt").touch()

    with pytest.raises(swarm.StateError, match="has other files"):
        host.start(make_model())


def test_a_run_that_another_process_hosts_is_refused(host: Host) -> None:
    host.start(make_model()).close()

    with StateLock(host.server.state), pytest.raises(swarm.StateError, match="another process hosts"):
        host.start(make_model())


def test_ctrl_c_before_training_stops_the_server_and_keeps_the_run(host: Host) -> None:
    host.join.side_effect = KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt, match="start the script again"):
        host.start(make_model())

    host.server.__exit__.assert_called_once()
    assert (host.folder / "charter.toml").exists()


def test_a_private_build_cannot_found_a_run(host: Host) -> None:
    build: Any = make_model()
    build.config = SimpleNamespace(**{DOMAIN_KEY: SOVEREIGN})

    with pytest.raises(LineageError, match="Sovereign Build"):
        host.start(nn.Sequential(build))

    assert not host.folder.exists()
