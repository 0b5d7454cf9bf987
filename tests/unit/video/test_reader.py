"""Tests of reading videos of various codecs and containers, and damaged ones, written by PyAV."""

import os
import struct
import subprocess
import sys
import zlib
from fractions import Fraction

import av
import numpy as np
import pytest
from coded import CODECS, COUNT, damage, encode, number_of, numbered
from PIL import Image

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import open_frames, open_writer
from ptq4vm.video.pictures import HLG, PQ, UNSPECIFIED, swaps_sides, tone_map, turn_upright
from ptq4vm.video.reader import VideoReader


def test_the_package_is_imported_quickly():
    heavy = "{'torch', 'cv2', 'PIL', 'scipy'}"
    command = f"import sys, ptq4vm.video; sys.exit(bool({heavy} & sys.modules.keys()))"
    subprocess.run([sys.executable, "-c", command], check=True)


@pytest.mark.parametrize(
    "name", ["h264.mkv", "h264.mp4", "hevc.mkv", "vp9.webm", "mjpeg.mkv", "prores.mov"]
)
@pytest.mark.parametrize("place", [0, 20, COUNT - 1])
@pytest.mark.parametrize("keep", [0, 12])
@pytest.mark.slow
def test_a_damaged_packet_costs_no_other_frame_its_place(tmp_path, name, place, keep):
    path = encode(tmp_path / name, numbered(), *CODECS[name], options={"bf": "0"})
    times = [time for time, _ in VideoReader(path).timed()]
    damage(path, place, keep)
    reader = VideoReader(path)
    frames = list(reader.timed())
    numbers = [number_of(frame) for _, frame in frames]
    recovered = 36 if place <= 20 else place + 1  # the keyframe after the next
    assert [time for time, _ in frames] == pytest.approx(times, abs=1e-3)
    assert numbers[:place] == list(range(place))
    assert numbers[recovered:] == list(range(recovered, COUNT))
    assert reader.count() == COUNT
    if reader.concealed:
        assert f"{reader.concealed} frames" in reader.notes[0]
        with pytest.raises(PTQ4VMError, match=r"damaged frame at .* s"):
            list(VideoReader(path, strict=True))
    if keep == 0 and name in ("vp9.webm", "mjpeg.mkv", "prores.mov"):
        assert reader.concealed
        assert numbers[place] == max(place - 1, numbers[0])


@pytest.mark.parametrize("codec", ["libx264", "mpeg2video"])
def test_packets_missing_in_a_broadcast_cost_no_other_frame_its_place(tmp_path, codec):
    path = encode(tmp_path / "a.ts", numbered(), codec, options={"bf": "0"})
    data = path.read_bytes()
    packet_size = 188
    middle = len(data) // packet_size // 2 * packet_size
    path.write_bytes(data[:middle] + data[middle + 8 * packet_size :])
    reader = VideoReader(path)
    times, frames = zip(*reader.timed(), strict=True)
    np.testing.assert_allclose(np.diff(np.float64(times)), 1 / 24, atol=1e-4)
    assert [number_of(frame) for frame in frames[36:]] == list(range(36, COUNT))
    assert f"{reader.concealed} frames" in reader.notes[0]
    with pytest.raises(PTQ4VMError, match=r"damaged frame at .* s"):
        list(VideoReader(path, strict=True))


@pytest.mark.parametrize(("matrix", "expected"), [
    ((1, 0, 0, 1), lambda x: x),
    ((-1, 0, 0, 1), lambda x: x[:, ::-1]),
    ((1, 0, 0, -1), lambda x: x[::-1]),
    ((-1, 0, 0, -1), lambda x: x[::-1, ::-1]),
    ((0, 1, 1, 0), lambda x: x.swapaxes(0, 1)),
    ((0, 1, -1, 0), lambda x: np.rot90(x, -1)),
    ((0, -1, 1, 0), lambda x: np.rot90(x)),
    ((0, -1, -1, 0), lambda x: x[::-1, ::-1].swapaxes(0, 1)),
])  # fmt: skip
def test_display_matrices_with_and_without_mirroring(make_frames, matrix, expected):
    """Map a pixel at (x, y) to (a x + c y, b x + d y), see ISO/IEC 14496-12."""
    frame = make_frames()[0]
    upright = expected(frame)
    assert swaps_sides(matrix) == (upright.shape != frame.shape)
    np.testing.assert_array_equal(turn_upright(frame, matrix), upright)


def test_the_shape_of_pixels_is_carried_over(tmp_path, make_frames):
    aspect = Fraction(4, 3)
    encode(tmp_path / "in.mp4", numbered(4), "libx264", sample_aspect_ratio=aspect)
    reader = open_frames(tmp_path / "in.mp4")
    assert reader.pixel_aspect == aspect
    for suffix in ("mp4", "mkv", "mov", "webm"):
        path = tmp_path / f"out.{suffix}"
        with open_writer(path, (64, 96), reader.rate, pixel_aspect=aspect) as writer:
            for frame in reader:
                writer.write(frame)
        with av.open(str(path)) as container:
            stream = container.streams.video[0]
            # VP9 in PyAV's WebM cannot store the aspect ratio: resized to square pixels.
            expected = (1, 128) if suffix == "webm" else (aspect, 96)
            assert (stream.sample_aspect_ratio, stream.codec_context.width) == expected


def join(path, *parts, **muxer):
    """Write the pictures of several videos, one after another, as one stream."""
    with av.open(str(path), "w", options=muxer) as container:
        stream, start = None, 0
        for part in parts:
            with av.open(str(part)) as source:
                stream = stream or container.add_stream_from_template(source.streams.video[0])
                for packet in source.demux(video=0):
                    if packet.size:
                        packet.pts, packet.dts = packet.pts + start, packet.dts + start
                        packet.stream = stream
                        container.mux(packet)
                start += source.duration // 1000
    return path


@pytest.mark.parametrize("live", ["0", "1"])  # 1 as browsers record, without a duration
def test_a_call_whose_size_follows_the_connection_is_read_at_its_largest(tmp_path, live):
    parts = [
        encode(tmp_path / f"{height}x{width}.webm", numbered(8, height, width), "libvpx")
        for height, width in ((48, 72), (96, 144), (96, 72))
    ]
    reader = open_frames(join(tmp_path / "call.webm", *parts, live=live))
    frames = list(reader)
    assert {frame.shape for frame in frames} == {(96, 144, 3)}
    assert [number_of(frame) for frame in frames[:16]] == [*range(8), *range(8)]
    # A phone that was turned: undistorted, between black bars.
    assert frames[-1][:, :34].max() < 30
    assert number_of(frames[-1][:, 36:108]) == 7
    assert "144x96" in reader.notes[0]
    np.testing.assert_array_equal(list(reader.sample(9, 18)), frames[9:18])


@pytest.mark.parametrize(("codec", "name"), [
    ("libx264", "all.ts"), ("libx265", "all.ts"), ("mpeg2video", "all.ts"),
    ("libx264", "call.mkv"), ("libx264", "call.mp4"), ("libx265", "call.mkv"),
])  # fmt: skip
def test_a_recording_whose_size_changes_is_read_at_its_largest(tmp_path, codec, name):
    with av.open(str(tmp_path / name), "w") as file:
        stream, number = None, 0
        for height in (64, 96, 48):
            part = encode(
                tmp_path / f"{height}.ts", numbered(24, height), codec, options={"bf": "0"}
            )
            with av.open(str(part)) as source:
                stream = stream or file.add_stream_from_template(source.streams.video[0])
                for packet in source.demux(video=0):
                    if packet.size:
                        packet.pts = packet.dts = number
                        packet.duration = 1
                        packet.time_base, packet.stream = Fraction(1, 24), stream
                        file.mux(packet)
                        number += 1
    reader = open_frames(tmp_path / name)
    assert {frame.shape for frame in reader} == {(96, 96, 3)}
    assert "96x96" in reader.notes[-1]


def test_interlaced_video_may_change_its_size(tmp_path):
    options = {"x264-params": "tff=1"}
    parts = [
        encode(tmp_path / f"{height}.h264", numbered(8, height), "libx264", options=options)
        for height in (64, 96)
    ]
    path = tmp_path / "both.h264"
    path.write_bytes(b"".join(part.read_bytes() for part in parts))
    frames = list(open_frames(path))
    assert {frame.shape for frame in frames} == {(96, 96, 3)}
    assert len(frames) == 16


@pytest.mark.parametrize(("name", "alpha", "is_told"), [
    ("a.mov", 0, True), ("a.mov", 255, False), ("a.webm", 0, True), ("a.webm", 255, False),
])  # fmt: skip
def test_a_note_tells_that_a_video_is_transparent(tmp_path, name, alpha, is_told):
    with open_writer(tmp_path / name, (16, 16), alpha=True) as writer:
        writer.write(np.full((16, 16, 4), alpha, np.uint8))
    assert ("alpha channel" in " ".join(open_frames(tmp_path / name).notes)) == is_told


def test_sound_may_begin_in_the_middle(tmp_path):
    """Half a minute after the picture, so that FFmpeg doesn't know of it when it opens the file."""
    path = encode(tmp_path / "a.flv", numbered(), "libx264", rate=2)
    samples = b"\x3e" + bytes(100)  # linear PCM
    head = b"\x08" + len(samples).to_bytes(3, "big") + (24_000).to_bytes(3, "big") + bytes(4)
    size = (len(head) + len(samples)).to_bytes(4, "big")
    path.write_bytes(path.read_bytes() + head + samples + size)
    assert [number_of(frame) for frame in open_frames(path)] == list(range(COUNT))


def test_subtitles_may_be_longer_than_the_picture(tmp_path):
    """As `ffmpeg -t 60 -c copy` cuts them out of films."""
    encode(tmp_path / "a.mkv", numbered(12), "libx264")
    with av.open(str(tmp_path / "a.mkv")) as source, av.open(str(tmp_path / "b.mkv"), "w") as file:
        stream = file.add_stream_from_template(source.streams.video[0])
        subtitles = file.add_mux_stream("subrip")
        words = av.Packet(b"To be continued")
        words.pts, words.dts, words.duration, words.time_base = 0, 0, 3000, Fraction(1, 1000)
        words.stream = subtitles
        file.mux(words)
        for packet in source.demux(video=0):
            if packet.size:
                packet.stream = stream
                file.mux(packet)
    reader = open_frames(tmp_path / "b.mkv", strict=True)
    assert len(list(reader)) == 12
    assert av.open(str(reader.path)).duration == 3_000_000


@pytest.mark.parametrize("suffix", ["mp4", "mkv"])
@pytest.mark.parametrize("threads", [1, 4])
def test_a_download_that_was_cut_off_is_read_as_far_as_it_goes(
    tmp_path, suffix, threads, monkeypatch
):
    def with_threads(container):
        stream = container.streams.video[0]
        stream.codec_context.thread_count = threads
        return stream

    monkeypatch.setattr("ptq4vm.video.packets.find_video", with_threads)
    muxer = {"movflags": "faststart"} if suffix == "mp4" else {}
    path = encode(tmp_path / f"in.{suffix}", numbered(), "libx264", muxer=muxer)
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 7 // 10])
    reader = open_frames(path)
    assert 12 < len(list(reader)) < COUNT
    assert "cut off" in reader.notes[-1]
    with pytest.raises(PTQ4VMError, match=r"cut off.* --strict"):
        list(open_frames(path, strict=True))


def test_interlaced_video_is_deinterlaced(tmp_path):
    """Weave fields of a moving bar, which causes combing at its edges."""
    height, width, count = 64, 96, 8
    fields = np.zeros((2 * count, height, width), np.uint8)
    for number, field in enumerate(fields):
        field[:, 8 + 4 * number : 24 + 4 * number] = 200
    is_odd_row = np.arange(height)[:, None] % 2 == 1
    woven = np.where(is_odd_row, fields[::2], fields[1::2])
    frames = np.repeat(woven[..., None], 3, 3)

    def combing(frame):
        grey = frame[..., 1].astype(float)
        neighbours = (grey[:-2] + grey[2:]) / 2
        return np.abs(grey[1:-1] - neighbours).mean()

    options = {"qp": "0", "x264-params": "bff=1"}
    path = encode(tmp_path / "in.mkv", frames, "libx264", options=options)
    reader = VideoReader(path)
    times, deinterlaced = zip(*reader.timed(), strict=True)
    assert "deinterlaced" in reader.notes[0]
    assert list(times) == [Fraction(round(1000 * i / 24), 1000) for i in range(count)]
    assert combing(frames[3]) > 10
    assert combing(deinterlaced[3]) < combing(frames[3]) / 5
    # Deinterlacing keeps the first field of each frame.
    first_field = deinterlaced[3][1::2, :, 1].astype(float)
    assert np.abs(first_field - fields[6][1::2]).mean() < 3


@pytest.mark.parametrize("colorspace", [UNSPECIFIED, 3])  # 3 is reserved, yet in some files
@pytest.mark.parametrize(
    ("size", "bt709"), [((576, 720), False), ((536, 1280), True), ((720, 960), True)]
)
def test_the_matrix_of_untagged_frames_goes_by_size(tmp_path, size, bt709, colorspace):
    """Decode limited-range red, encoded with the BT.709 or BT.601 matrix."""
    height, width = size
    luma, blue, red = (63, 102, 240) if bt709 else (81, 90, 240)
    data = np.full((height * 3 // 2, width), luma, np.uint8)
    chroma = data[height:].reshape(2, -1)
    chroma[0], chroma[1] = blue, red
    encode(
        tmp_path / "in.mkv", [data], "libx264", options={"qp": "0"}, layout="yuv420p",
        colorspace=colorspace,
    )  # fmt: skip
    mean = next(iter(open_frames(tmp_path / "in.mkv"))).mean((0, 1))
    np.testing.assert_allclose(mean, (255, 0, 0), atol=4)


def test_hdr_white_and_grey_come_out_as_in_sdr():
    """Tone-map HDR reference white (203 cd/m², 58 % PQ, 75 % HLG, ITU-R BT.2408) and grey."""

    def tone_map_pixel(code, transfer):
        return tone_map(np.full((1, 1, 3), round(code * 65535), np.uint16), transfer)

    for transfer, white_code in ((PQ, 0.5807), (HLG, 0.75)):
        white = tone_map_pixel(white_code, transfer)
        assert 236 <= white.min() <= white.max() <= 246
        assert tone_map_pixel(0, transfer).max() == 0
        assert tone_map_pixel(1, transfer).min() >= 254
        codes = np.linspace(0, 65535, 512).astype(np.uint16)
        ramp = codes[None, :, None].repeat(3, 2)
        levels = tone_map(ramp, transfer)[0, :, 0].astype(int)
        assert (np.diff(levels) >= 0).all()
    # 18 % of reference white, 36.5 cd/m², encoded with the inverse EOTF of ST 2084.
    light = (0.18 * 203 / 10000) ** 0.1593017578125
    code = ((0.8359375 + 18.8515625 * light) / (1 + 18.6875 * light)) ** 78.84375
    grey = tone_map_pixel(code, PQ)
    np.testing.assert_allclose(grey, 255 * 0.18 ** (1 / 2.4), atol=1)


def test_an_hdr_video_is_tone_mapped_and_says_so(tmp_path):
    data = np.full((96, 96), 512, np.uint16)
    data[:64] = round(64 + 0.5807 * 876)
    encode(
        tmp_path / "in.mkv", [data], "libx265", "yuv420p10le", layout="yuv420p10le",
        options={"x265-params": "log-level=none:lossless=1"}, color_trc=16, color_primaries=9,
        colorspace=9, color_range=1,
    )  # fmt: skip
    reader = open_frames(tmp_path / "in.mkv")
    frame = next(iter(reader))
    assert 234 <= frame.min() <= frame.max() <= 248
    assert "HDR (PQ)" in reader.notes[0]


def test_a_video_of_an_unknown_kind_is_refused(tmp_path):
    path = encode(tmp_path / "a.mp4", numbered(4), "libx264")
    path.write_bytes(path.read_bytes().replace(b"avc1", b"what"))
    with pytest.raises(PTQ4VMError, match=r"codec of .*a\.mp4"):
        open_frames(path)


def test_playlists_are_no_videos(tmp_path, video):
    (tmp_path / "list.m3u8").write_text(
        f"#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXTINF:1,\n{video.name}\n#EXT-X-ENDLIST\n"
    )
    (tmp_path / "list.mkv").write_text(f"ffconcat version 1.0\nfile {video.name}\n")
    for name in ("list.m3u8", "list.mkv"):
        with pytest.raises(PTQ4VMError, match=name):
            open_frames(tmp_path / name)


@pytest.mark.posix
def test_pipes_and_loops_of_links_are_no_videos(tmp_path):
    os.mkfifo(tmp_path / "pipe.mkv")
    with pytest.raises(PTQ4VMError, match="a pipe"):
        open_frames(tmp_path / "pipe.mkv")
    (tmp_path / "loop.mkv").symlink_to(tmp_path / "loop.mkv")
    with pytest.raises(PTQ4VMError, match="does not exist"):
        open_frames(tmp_path / "loop.mkv")


def test_kinds_of_images_are_read_alone_and_in_folders(tmp_path, make_frames):
    frame = make_frames()[0]
    for suffix in ("png", "bmp", "tif", "tiff", "webp"):
        folder = tmp_path / suffix
        folder.mkdir()
        options = {"lossless": True} if suffix == "webp" else {}
        Image.fromarray(frame).save(folder / f"0.{suffix}", **options)
        for place in (folder, folder / f"0.{suffix}"):
            np.testing.assert_array_equal(list(open_frames(place)), [frame])


@pytest.mark.parametrize("suffix", ["webp", "png", "tif"])
def test_animated_images_are_refused(tmp_path, make_frames, suffix):
    first, *others = map(Image.fromarray, make_frames())
    first.save(tmp_path / f"a.{suffix}", save_all=True, append_images=others)
    with pytest.raises(PTQ4VMError, match=rf"a\.{suffix} has 3 frames"):
        open_frames(tmp_path / f"a.{suffix}")


@pytest.mark.parametrize("suffix", ["avif", "jxl", "heic"])
def test_unsupported_kinds_of_images_are_refused_by_name(tmp_path, suffix):
    (tmp_path / f"a.{suffix}").write_bytes(b"image")
    with pytest.raises(PTQ4VMError, match=rf"a\.{suffix}.* \.png"):
        open_frames(tmp_path / f"a.{suffix}")


def test_an_animated_gif_is_a_video(tmp_path, make_frames):
    first, *others = map(Image.fromarray, make_frames())
    first.save(tmp_path / "a.gif", save_all=True, append_images=others, duration=100)
    reader = open_frames(tmp_path / "a.gif")
    frames = list(reader)
    assert len(frames) == reader.count() == 3
    assert np.abs(np.array(frames, int) - make_frames()).mean() < 6


def test_an_image_that_claims_to_be_huge_is_refused(tmp_path):
    header = struct.pack(">IIBBBBB", 100_000, 100_000, 8, 2, 0, 0, 0)
    png = b"\x89PNG\r\n\x1a\n"
    for kind, data in ((b"IHDR", header), (b"IDAT", zlib.compress(b"\0" * 100))):
        png += struct.pack(">I", len(data)) + kind + data
        png += struct.pack(">I", zlib.crc32(kind + data))
    (tmp_path / "huge.png").write_bytes(png)
    with pytest.raises(PTQ4VMError, match=r"huge\.png .* 134217728 pixels"):
        open_frames(tmp_path / "huge.png")


def test_an_image_sequence_keeps_its_names(tmp_path, make_frames):
    (tmp_path / "in").mkdir()
    for number, frame in enumerate(make_frames(), 1001):
        Image.fromarray(frame).save(tmp_path / "in" / f"shot.{number}.png")
    reader = open_frames(tmp_path / "in")
    with open_writer(tmp_path / "out", (49, 65), names=reader.names) as writer:
        for frame in reader:
            writer.write(frame)
    names = sorted(path.name for path in (tmp_path / "out").glob("*.png"))
    assert names == ["shot.1001.png", "shot.1002.png", "shot.1003.png"]
    with open_writer(tmp_path / "out", (49, 65), names=("again",)) as writer:
        writer.write(frame)
    assert [path.name for path in (tmp_path / "out").glob("*.png")] == ["again.png"]
    # Equal names in a folder not written by ptq4vm may be original files.
    with pytest.raises(PTQ4VMError, match=r"shot\.100.\.png"):
        open_writer(tmp_path / "in", (49, 65), names=reader.names)
    with pytest.raises(PTQ4VMError, match="named a"):
        open_writer(tmp_path / "other", (49, 65), names=("a", "a"))


def test_the_rate_of_a_browsers_recording_is_measured(tmp_path):
    """Its header counts milliseconds, and says nothing of a rate or a duration."""
    times = [0, 37, 66, 101, 133, 170, 199, 235, 266, 300]
    frames = [np.full((48, 64, 3), 20 * number, np.uint8) for number in range(len(times))]
    encode(tmp_path / "in.webm", frames, "libvpx", times=times, rate=1000, muxer={"live": "1"})
    reader = open_frames(tmp_path / "in.webm")
    assert reader.rate == 30
    assert [time * 1000 for time, _ in reader.timed()] == times


def test_parts_of_a_folder_are_the_whole(tmp_path, make_frames):
    with open_writer(tmp_path / "in", (49, 65)) as writer:
        for frame in make_frames(count=7):
            writer.write(frame)
    reader = open_frames(tmp_path / "in")
    assert reader.part_starts(2) == [0, 2, 4]
    assert reader.part_starts(4) == [0]
    parts = [*reader.timed_between(0, 2), *reader.timed_between(2, 4), *reader.timed_between(4)]
    assert [time for time, _ in parts] == [time for time, _ in reader.timed()]
    np.testing.assert_array_equal([frame for _, frame in parts], make_frames(count=7))
