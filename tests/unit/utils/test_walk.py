"""The search for files behind links."""

import pytest

from ptq4vm.utils.walk import find_below


@pytest.mark.posix
def test_each_file_is_found_once_whatever_links_there_are(tmp_path):
    root, disk = tmp_path / "root", tmp_path / "disk"
    for folder in (root / "version_0", disk / "version_1"):
        folder.mkdir(parents=True)
        (folder / "run.json").touch()
    links = {"latest": root / "version_0", "logs": disk, "more_logs": disk, "up": tmp_path}
    for name, target in links.items():
        (root / name).symlink_to(target)
    (disk / "back").symlink_to(root)
    (root / "broken").symlink_to(tmp_path / "gone")
    expected = [root / "logs/version_1/run.json", root / "version_0/run.json"]
    assert sorted(find_below(root, "run.json")) == expected
    assert not [*find_below(tmp_path / "gone", "run.json")]
