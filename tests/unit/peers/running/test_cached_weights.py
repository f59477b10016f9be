"""A newcomer converts the model in its Hugging Face cache only where that beats a download."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from peers.running import by_invite
from peers.running.options import PeerOptions
from swarm.node.lifecycle.preflight_process import Findings
from tests.unit.peers.running.recorded_screen import RecordedScreen
from tests.unit.peers.running.samples import CHARTER, THIS_PEER


@pytest.mark.parametrize(
    ("download_s", "monthly_gb", "converts"), [(1, None, False), (60, None, True), (None, None, True), (1, 50, True)]
)
def test_the_cache_is_used_unless_a_download_is_quicker_and_traffic_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, download_s: int | None, monthly_gb: int | None, converts: bool
) -> None:
    convert = Mock()
    monkeypatch.setattr(by_invite, "find_cached_snapshot", lambda origin: tmp_path)
    monkeypatch.setattr(by_invite, "write_initial_state_from_weights", convert)
    down_bps = 0.0 if download_s is None else 32 * CHARTER.model.parameters / download_s
    findings = Findings(peer_id=THIS_PEER, down_bps=down_bps)
    options = PeerOptions(state=tmp_path, monthly_gb=monthly_gb)

    by_invite._use_cached_weights(options, CHARTER, findings, RecordedScreen(tmp_path).screen)

    assert convert.called == converts
