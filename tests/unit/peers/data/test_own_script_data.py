"""A user's own script trains on files of any format, under their labels."""

from pathlib import Path

import pytest

from peers.data.choice import select_data
from peers.data.policy_help import policy_text, suggested_policy
from swarm.errors import DataError, PolicyError


def test_images_are_data_for_a_script_if_the_policy_names_their_ending(tmp_path: Path) -> None:
    (tmp_path / "cats").mkdir()
    for name in ("cats/a.png", "cats/b.JPG", "README.md"):
        (tmp_path / name).write_bytes(b"\x89")
    (policy := tmp_path / "policy.toml").write_text(text := suggested_policy(tmp_path, "DE", script_sees_folder=True))
    assert [file.path.name for file in select_data(tmp_path, None, script_sees_folder=True).trained] == [
        "a.png",
        "b.JPG",
    ]
    with pytest.raises(DataError, match="holds no data"):
        select_data(tmp_path, None)
    policy.write_text(text.replace('["shared-base"]', '["evaluation"]'))
    with pytest.raises(PolicyError, match="not for shared-base"):
        select_data(tmp_path, None, script_sees_folder=True)
    policy.write_text(policy_text(["**/*"], "DE"))
    with pytest.raises(DataError, match="name its ending"):
        select_data(tmp_path, None, script_sees_folder=True)
