"""Settings that go to a tracker."""

from ptq4vm.data.privacy import shareable


def test_clips_become_hashes_and_paths_lose_their_folders(tmp_path):
    (tmp_path / "carol").mkdir()
    (tmp_path / "carol" / "0000.png").touch()
    settings = {
        "data": {"root": tmp_path, "held_out": ["alice", 42], "evaluation": "more/bob.mp4"},
        "start.data.root": str(tmp_path / "carol"),
        "model": {"weights": str(tmp_path / "float.pth"), "lr": 0.1, "rounding": "solved"},
    }
    shared = shareable(settings)
    assert shared["model"] == {"weights": "float.pth", "lr": 0.1, "rounding": "solved"}
    assert shared["data"]["root"] == tmp_path.name
    hidden = [*shared["data"]["held_out"], shared["data"]["evaluation"], shared["start.data.root"]]
    assert len({name for name in hidden if name.startswith("#")}) == 4
    assert shareable(settings) == shared
