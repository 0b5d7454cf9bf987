"""Tests of many clips at a time, and of long videos in parts that are kept and joined."""

import struct
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch
from networks import Enlarged

from ptq4vm import cli
from ptq4vm.deploy.backends import PyTorchBackend
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting import (
    MatteOutputs,
    MatteSettings,
    clip,
    jobs,
    matte_clips,
    name_outputs,
    runner,
)
from ptq4vm.types import MattingOutput
from ptq4vm.video import open_writer

FRAMES = 50
PYTORCH = MatteSettings(runtime="pytorch")


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch):
    monkeypatch.setattr(clip, "PART", 12)
    monkeypatch.setattr(runner, "LEAD", 4)
    monkeypatch.setattr(runner, "_FADE", 2)


@pytest.fixture
def film(tmp_path):
    """Return a folder of frames of one shot."""
    folder = tmp_path / "film"
    folder.mkdir()
    picture = np.random.default_rng(0).integers(0, 255, (32, 48 + FRAMES, 3), np.uint8)
    for number in range(FRAMES):
        cv2.imwrite(str(folder / f"{number:03d}.png"), picture[:, number : number + 48])
    return folder


class Counting(Enlarged):
    """Network whose alpha is three levels of 255 for each frame since the state was empty."""

    def initial_state(self, src):
        return (torch.zeros(1),)

    def forward_frame(self, src, state):
        (level,) = state
        pha = torch.full_like(src[:, :1], float(level))
        return MattingOutput(src, pha, (level + 3 / 255,))


def levels(folder):
    """Return the mean level of each alpha in a folder."""
    paths = sorted(folder.glob("*.png"))
    return [float(cv2.imread(str(path), cv2.IMREAD_GRAYSCALE).mean()) for path in paths]


def test_parts_of_a_film_begin_early_and_fade_into_each_other(film, tmp_path):
    outputs = MatteOutputs(alpha=tmp_path / "alpha")
    (result,) = matte_clips(Counting().eval(), [(film, outputs)], PYTORCH)
    assert result.report == (FRAMES, ())
    # Parts begin at 0, 12, 24 and 36, the later ones 4 frames early; the last two frames of each
    # are mixed with those of the next part, which is 3 and 4 frames old by then.
    expected = []
    for start, stop in ((0, 12), (12, 24), (24, 36), (36, 50)):
        age = np.arange(start, stop) - max(start - 4, 0)
        alphas = 3.0 * age
        if stop < FRAMES:
            alphas_of_next = np.array([6, 9])
            alphas[-2:] += (alphas_of_next - alphas[-2:]) * [1 / 3, 2 / 3]
        expected.extend(alphas)
    np.testing.assert_allclose(levels(tmp_path / "alpha"), expected, atol=0.51)


def test_a_stopped_film_goes_on_behind_its_finished_parts(film, tmp_path):
    network = Counting().eval()

    def stop(done, total):
        if done == 30:
            raise KeyboardInterrupt

    whole = MatteOutputs(alpha=tmp_path / "whole.mp4", cutout=tmp_path / "whole")
    matte_clips(network, [(film, whole)], PYTORCH)
    outputs = MatteOutputs(alpha=tmp_path / "alpha.mp4", cutout=tmp_path / "cutout")
    with pytest.raises(KeyboardInterrupt):
        matte_clips(network, [(film, outputs)], PYTORCH, stop)
    assert not (tmp_path / "alpha.mp4").exists()
    counts = []
    (result,) = matte_clips(network, [(film, outputs)], PYTORCH, lambda *done: counts.append(done))
    assert counts[0] == (25, FRAMES)  # after two parts of 12
    assert result.report == (FRAMES, ())
    assert (tmp_path / "alpha.mp4").read_bytes() == (tmp_path / "whole.mp4").read_bytes()
    assert levels(tmp_path / "cutout") == levels(tmp_path / "whole")
    assert not list(tmp_path.glob(".*"))


def test_finished_clips_are_kept_until_something_changes(film, tmp_path):
    network = Enlarged().eval()
    outputs = MatteOutputs(alpha=tmp_path / "alpha.mp4")

    def is_made_again(settings=PYTORCH):
        (result,) = matte_clips(network, [(film, outputs)], settings)
        assert result.error is None
        return result.report is not None

    assert is_made_again()
    assert not is_made_again()
    assert is_made_again(MatteSettings(runtime="pytorch", cuts="off"))
    network.conv.bias.data += 0.1
    assert is_made_again(MatteSettings(runtime="pytorch", cuts="off"))
    (film / "000.png").write_bytes((film / "001.png").read_bytes())
    assert is_made_again(MatteSettings(runtime="pytorch", cuts="off"))


@pytest.mark.parametrize(("outputs", "expected"), [
    ({"alpha": "a.png"}, "ptq4vm 98e70f60dba0fa4e"),
    ({"composite": "b.png", "background": "blur", "sound": False}, "ptq4vm e4ca0422e9b78924"),
])  # fmt: skip
def test_finished_clips_of_released_versions_are_kept(tmp_path, outputs, expected):
    picture = tmp_path / "a.bmp"
    size_and_bits = struct.pack("<IiiHHIIiiII", 40, 2, 2, 1, 24, 0, 16, 2835, 2835, 0, 0)
    header = struct.pack("<2sI4xI", b"BM", 70, 54) + size_and_bits
    picture.write_bytes(header + bytes(16))
    job = clip.ClipJob(picture, MatteOutputs(**outputs))
    job.open_source(strict=False)
    settings = {"model": "rvm_mobilenetv3", "downsample_ratio": "auto", "cuts": "auto"}
    with job.prepare({"version": jobs._VERSION, **settings, "strict": False}, keep=True):
        assert job._comment == expected


def test_clips_are_matted_side_by_side_as_one_by_one(film, tmp_path):
    network = Enlarged().eval()
    (tmp_path / "broken.mp4").write_text("no video")
    sources = [film, tmp_path / "broken.mp4", film]
    settings = MatteSettings(threads=2, runtime="openvino")
    names = ("one", "two", "three")
    outputs = [MatteOutputs(tmp_path / name) for name in names]
    clips = list(zip(sources, outputs, strict=True))
    backends = []
    first, failed, last = matte_clips(network, clips, settings, report=backends.append)
    assert first.report.frames == last.report.frames == FRAMES
    assert failed.report is None
    assert "broken.mp4" in str(failed.error)
    assert [backend.why for backend in backends] == ["openvino"]
    matte_clips(network, [(film, MatteOutputs(tmp_path / "alone"))], PYTORCH)
    for name in ("one", "three"):
        np.testing.assert_allclose(levels(tmp_path / name), levels(tmp_path / "alone"), atol=1)


@pytest.mark.filterwarnings("ignore:.*left out")
def test_outputs_of_several_clips_have_their_names(film, tmp_path):
    clips = tmp_path / "clips"
    clips.mkdir()
    for name in ("take.mp4", "take.mov", "b.webm", "notes.txt", "._b.webm"):
        (clips / name).write_text("content")
    film.rename(clips / "shot.v1")
    outputs = MatteOutputs(alpha="out/", cutout="cut")
    named = {}
    for source, files in name_outputs([clips], outputs):
        named[source.name] = [path.replace("\\", "/") for path in files.paths.values()]
    assert named == {
        "b.webm": ["out/b.mp4", "cut/b.mov"],
        "shot.v1": ["out/shot.v1/", "cut/shot.v1/"],
        "take.mov": ["out/take.mov.mp4", "cut/take.mov.mov"],
        "take.mp4": ["out/take.mp4.mp4", "cut/take.mp4.mov"],
    }
    video = clips / "b.webm"
    assert name_outputs([video], outputs) == [(video, outputs)]
    with pytest.raises(PTQ4VMError, match=r"alpha of 4 clips, got all\.mp4"):
        name_outputs([clips], MatteOutputs(alpha="all.mp4"))
    with pytest.raises(PTQ4VMError, match=r"holds the clips.* for alpha"):
        name_outputs([clips], MatteOutputs(alpha=f"{clips}/"))
    both = name_outputs([video, tmp_path / "b.webm"], outputs)
    assert [Path(files.alpha).as_posix() for _, files in both] == ["out/clips-b.mp4", "out/b.mp4"]
    with pytest.raises(PTQ4VMError, match="named b"):
        name_outputs([video, video], outputs)


def test_the_command_names_the_clips_that_fail(film, tmp_path, monkeypatch, capsys):
    backend = PyTorchBackend(Enlarged().eval())
    monkeypatch.setattr("ptq4vm.cli.commands.matte.open_model", lambda *_: backend)
    clips = tmp_path / "clips"
    clips.mkdir()
    film.rename(clips / "film")
    (clips / "broken.mp4").write_text("no video")
    line = f"matte {clips} --alpha {tmp_path}/out/ --runtime pytorch --device cpu"
    assert cli.main(line.split()) == 2
    output = capsys.readouterr()
    assert f"film: {FRAMES} frames, 0 cuts" in output.out
    assert "broken.mp4: " in output.out
    assert "1 of 2 clips failed" in output.err
    (clips / "broken.mp4").unlink()
    assert cli.main(line.split()) == 0
    assert "film: finished already" in capsys.readouterr().out


def write_clip(path, **options):
    with open_writer(path, (32, 48), **options) as writer:
        writer.write(np.zeros((32, 48, 3), np.uint8))
    return path


@pytest.mark.parametrize("suffix", [".mp4", ".png"])
def test_in_an_output_folder_only_own_files_are_replaced(tmp_path, suffix):
    sources = [write_clip(tmp_path / f"{name}{suffix}") for name in "ab"]
    outputs = MatteOutputs(alpha=tmp_path / "out")
    for cuts in ("auto", "off"):  # other settings, so that nothing is kept
        settings = MatteSettings(runtime="pytorch", cuts=cuts)
        results = matte_clips(Counting().eval(), name_outputs(sources, outputs), settings)
        assert [result.report.frames for result in results] == [1, 1]
    (tmp_path / f"out/b{suffix}").write_bytes(b"the user's")
    with pytest.raises(PTQ4VMError, match=f"b{suffix}"):
        name_outputs(sources, outputs)


def test_an_edited_output_stays_although_it_has_the_comment(tmp_path):
    sources = [write_clip(tmp_path / f"{name}.mp4") for name in "ab"]
    clips = name_outputs(sources, MatteOutputs(alpha=tmp_path / "out"))
    matte_clips(Counting().eval(), clips, PYTORCH)
    edited = tmp_path / "out/b.mp4"
    content = edited.read_bytes().replace(b"Lavf", b"Mine")
    edited.write_bytes(content)
    assert [result.error for result in matte_clips(Counting().eval(), clips, PYTORCH)] == [None] * 2
    results = matte_clips(Counting().eval(), clips, MatteSettings(runtime="pytorch", cuts="off"))
    assert "b.mp4" in str(results[1].error)
    assert edited.read_bytes() == content


def test_no_output_replaces_an_input_of_any_clip(film, tmp_path):
    first, second = (write_clip(tmp_path / f"{name}.mp4") for name in "ab")
    clips = [(first, MatteOutputs(second)), (second, MatteOutputs(tmp_path / "c.mp4"))]
    with pytest.raises(PTQ4VMError, match=r"b\.mp4 is an input"):
        matte_clips(Counting().eval(), clips, PYTORCH)
    with pytest.raises(PTQ4VMError, match=r"003\.png is an input"):
        MatteOutputs(composite=film / "003.png", background=film).check(first)
    own = write_clip(tmp_path / "own")
    with pytest.raises(PTQ4VMError, match="holds the input"):
        MatteOutputs(own).check(own / "0000.png")


@pytest.mark.parametrize("streams", [0, 10**12])
def test_absurd_streams_are_refused(streams):
    with pytest.raises(PTQ4VMError, match="streams"):
        MatteSettings(streams=streams)


def test_a_recording_in_place_of_a_forgotten_output_stays(film, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(
        "ptq4vm.cli.commands.matte.open_model", lambda *_: PyTorchBackend(Counting().eval())
    )
    recording = tmp_path / "take1.mp4"
    recording.write_text("a recording")
    line = ["matte", "--alpha", str(recording), str(film)]
    assert cli.main(line) == 2
    assert "--overwrite" in capsys.readouterr().err
    assert recording.read_text() == "a recording"
    assert cli.main([*line, "--overwrite"]) == 0
    assert cli.main(line) == 0


def test_overwrite_replaces_no_folder_with_files_of_the_user(film, tmp_path):
    notes = tmp_path / "work/notes.txt"
    notes.parent.mkdir()
    notes.write_text("mine")
    outputs = MatteOutputs(alpha=notes.parent, overwrite=True)
    (result,) = matte_clips(Counting().eval(), [(film, outputs)], PYTORCH)
    assert "notes.txt" in str(result.error)
    assert notes.read_text() == "mine"
