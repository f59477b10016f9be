"""Tests that `tapestry page` writes a run's public page from a state folder that an earlier release wrote."""

import json
from pathlib import Path

from tests.compat.released.stored import StoredRelease
from tests.processes.commands import run_json

UNKNOWN_COUNTRY = "ZZ"


def test_a_released_run_gets_its_credit_and_countries(stored: StoredRelease, tmp_path: Path) -> None:
    """The stored run's records have passports, which give countries, but neither display names nor losses."""
    run_json("page", stored.folder / "state1", "--out", tmp_path / "site", "--state", tmp_path / "page")

    page = json.loads((tmp_path / "site/page.json").read_text())
    assert page["round"] > 0
    assert page["loss"] is None
    assert len(page["credit"]) > 1
    for contributor in page["credit"]:
        assert contributor["tokens"] > 0
        assert contributor["country"] != UNKNOWN_COUNTRY
        assert not contributor["name"]
