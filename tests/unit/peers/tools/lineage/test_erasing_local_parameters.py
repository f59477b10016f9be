"""A withdrawal of data erases the local parameters that a loop has stored, because they have seen the data."""

from pathlib import Path

from peers.tools.lineage.stopping import stop_using
from swarm.sovereignty.withdrawn import WithdrawnData, count_withdrawals
from swarm.storage.local_folder import PARAMETERS_NAME, local_folder

DATA = WithdrawnData(id="ab", salt=b"salt", at=1.0, kind="dataset", name="reports")


def store_parameters(state: Path) -> None:
    local_folder(state).mkdir(parents=True)
    (local_folder(state) / PARAMETERS_NAME).write_bytes(b"trained values")


def test_a_withdrawal_erases_local_parameters_with_a_warning(tmp_path: Path) -> None:
    store_parameters(tmp_path)

    (warning,) = stop_using(DATA, [tmp_path]).warnings

    assert "local parameters" in warning
    assert not local_folder(tmp_path).exists()


def test_repeating_the_command_spares_those_that_were_trained_since(tmp_path: Path) -> None:
    stop_using(DATA, [tmp_path])
    store_parameters(tmp_path)

    assert stop_using(DATA, [tmp_path]).warnings == []
    assert (local_folder(tmp_path) / PARAMETERS_NAME).exists()


def test_an_acknowledgement_spares_them_and_counts_as_no_withdrawal(tmp_path: Path) -> None:
    store_parameters(tmp_path)
    acknowledgement = WithdrawnData(id="cd", salt=b"", at=1.0, kind="dataset", name="")

    assert stop_using(acknowledgement, [tmp_path]).warnings == []
    assert (local_folder(tmp_path) / PARAMETERS_NAME).exists()
    assert count_withdrawals(tmp_path) == 0

    stop_using(DATA, [tmp_path])
    assert count_withdrawals(tmp_path) == 1
