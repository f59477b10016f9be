"""`tapestry page` reads the state folders of a release. Their records have passports, and neither names nor losses."""

import json
from pathlib import Path

from tests.compat.released.stored import PEERS, StoredRelease
from tests.processes.commands import run_json


def test_a_released_run_gets_its_credit_and_countries(stored: StoredRelease, tmp_path: Path) -> None:
    run_json("page", stored.folder / next(iter(PEERS)), "--out", tmp_path / "site", "--state", tmp_path / "page")
    shown = json.loads((tmp_path / "site/page.json").read_text())
    assert shown["round"] > 0
    assert shown["loss"] is None
    assert len(shown["credit"]) > 1
    assert all(peer["tokens"] > 0 and peer["country"] != "ZZ" and not peer["name"] for peer in shown["credit"])
