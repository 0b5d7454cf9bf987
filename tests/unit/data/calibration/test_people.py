"""Tests of warnings and errors about clips without people."""

import pytest
from layouts import make_flow, make_teacher, write_video

from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.errors import PTQ4VMError

HELD_OUT = ["beach", "street"]


@pytest.fixture
def make(tmp_path):
    """Return a function that makes data whose networks see people in some of the scored clips."""
    for name in ("anna", *HELD_OUT):
        write_video(tmp_path / "vid" / f"{name}.avi")

    def attached(people_in):
        finder, _ = make_teacher()
        data = VideoMattingDataModule(
            tmp_path, Videos("vid"), HELD_OUT, score_held_out=True, num_sequences=2, seq_length=2,
            height=32, width=48, eval_chunk=4, cache_dir=tmp_path / "cache",
        )  # fmt: skip
        data.attach(finder, make_flow()[0])
        chunks = iter(data._prepared.chunks().chunks)

        def forward(src, state=None):
            output = finder.forward(src, state)
            name = HELD_OUT[next(chunks).clip]
            return output if name in people_in else output._replace(pha=0 * output.pha)

        return data, finder._replace(forward=forward, key="+".join(people_in))

    return attached


def test_clips_without_people_are_named(make):
    data, teacher = make(["street"])
    with pytest.warns(UserWarning, match=r"no person in vid/beach\.avi"):
        data.add_references(teacher)


def test_clips_that_all_lack_people_are_not_scored(make):
    data, teacher = make([])
    with pytest.raises(PTQ4VMError, match=r"no person in .*beach\.avi, .*street\.avi, "):
        data.add_references(teacher)
