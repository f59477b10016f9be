"""A user's own training script may read files of any format, if the folder's data policy labels them.

The built-in trainer reads only text. `script_sees_folder` says that a script trains instead, and gets the whole folder.
"""

from pathlib import Path

import pytest

from peers.data.choice import select_data
from peers.data.policy_help import policy_text, suggested_policy
from swarm.errors import DataError, PolicyError
from tests.unit.peers.data.data_folder import write_data_folder


@pytest.fixture
def images(tmp_path: Path) -> Path:
    """A folder with two images, a README, and the policy that Tapestry suggests for a script."""
    write_data_folder(tmp_path, dict.fromkeys(["cats/a.png", "cats/b.JPG", "README.md"], b"\x89"))
    (tmp_path / "policy.toml").write_text(suggested_policy(tmp_path, "DE", script_sees_folder=True))
    return tmp_path


def test_images_are_data_for_a_script(images: Path) -> None:
    choice = select_data(images, policy=None, script_sees_folder=True)

    assert [file.path.name for file in choice.trained] == ["a.png", "b.JPG"]


def test_images_are_no_data_for_the_built_in_trainer(images: Path) -> None:
    with pytest.raises(DataError, match="holds no data"):
        select_data(images, policy=None)


def test_a_script_may_not_train_on_images_that_are_for_evaluation(images: Path) -> None:
    policy = images / "policy.toml"
    policy.write_text(policy.read_text().replace('["shared-base", ', '["evaluation", '))

    with pytest.raises(PolicyError, match="not for shared-base"):
        select_data(images, policy=None, script_sees_folder=True)


def test_the_policy_must_name_the_ending_of_images(images: Path) -> None:
    (images / "policy.toml").write_text(policy_text(["**/*"], "DE"))

    with pytest.raises(DataError, match="name its ending"):
        select_data(images, policy=None, script_sees_folder=True)
