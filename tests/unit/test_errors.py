"""Errors that users can correct: their text for customers, and the details for logs."""

import errno
import os
import pickle
from pathlib import Path

import av
import pytest

from ptq4vm.errors import ModelError, OutputError, PTQ4VMError, SourceError, differences, reason


@pytest.mark.parametrize("kind", [SourceError, OutputError, ModelError])
def test_the_text_names_the_file_and_not_its_folder(kind):
    path = Path("/srv/jobs/7/clip.mp4")
    error = kind(f"{path} was cut off. Upload it again.", path)
    assert isinstance(error, PTQ4VMError)
    assert str(error) == "clip.mp4 was cut off. Upload it again."
    assert error.details == f"{path} was cut off. Upload it again."
    assert error.path == path


@pytest.mark.parametrize("path", ["/srv/clips/", "/srv//clips", "clips/", Path("/srv/clips")])
def test_a_folder_is_named_by_its_last_part(path):
    assert str(SourceError(f"{path} is empty.", path)) == "clips is empty."
    assert str(SourceError(f"{Path(path)} is empty.", path)) == "clips is empty."


def test_errors_come_back_whole_from_another_process():
    error = ModelError("/a/model.onnx is damaged.", "/a/model.onnx", "/a/model.onnx: offset 12")
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is ModelError
    assert (str(copy), copy.path, copy.details) == (str(error), error.path, error.details)


def test_changed_settings_show_their_values_but_no_hashes():
    before = {"clips": ["3f9a0c1b7d2e4a55", "b4c1"], "seed": 123456789012345}
    now = {"clips": ["9e0d1c2b3a4f5e6d", "b4c1"], "seed": 1}
    assert differences(before, now) == "clips: other content; seed: 123456789012345 there, 1 now"


def test_reasons_have_no_number_and_no_path():
    assert reason(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "/srv/a")) == (
        "No space left on device"
    )
    with pytest.raises(av.FFmpegError) as caught:
        av.open(__file__)
    assert reason(caught.value) == "Invalid data found when processing input"
    assert reason(ValueError("it was cut off")) == "it was cut off"
