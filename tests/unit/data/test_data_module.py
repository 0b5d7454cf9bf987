import gc
import os
import sys
import warnings
from types import SimpleNamespace

import pytest
import torch
from layouts import (
    HEIGHT,
    WIDTH,
    make_flow,
    make_teacher,
    picture,
    shot,
    to_unit,
    write,
    write_all,
    write_backgrounds,
    write_evaluation,
    write_foregrounds,
    write_video,
)
from torch.utils.data import DataLoader

from ptq4vm.data import (
    Auto,
    Builtin,
    Composites,
    CutOuts,
    DataSettings,
    EvaluationTree,
    VideoMattingDataModule,
    Videos,
    storage,
    workers,
)
from ptq4vm.data.calibration.sampling import draw_sequences
from ptq4vm.data.evaluation.loader import collate_chunk
from ptq4vm.data.sources.base import LEAST
from ptq4vm.data.workers import choose_workers, worker_options
from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import create_flow
from ptq4vm.types import MattingOutput, Teacher
from ptq4vm.utils import distributed
from ptq4vm.video import open_frames, open_writer

COMPOSITES = Composites("fg", "bg")
VIDEOS = Videos("vid")
CUT_OUTS = CutOuts("vid", "bg")
PLAIN = EvaluationTree("plain")


@pytest.fixture
def make(tmp_path):
    write_foregrounds(tmp_path / "fg")
    write_backgrounds(tmp_path / "bg")
    write_evaluation(tmp_path / "ev")
    write_video(tmp_path / "vid" / "a.avi")

    def build(**settings):
        defaults = {
            "root": tmp_path, "source": COMPOSITES, "evaluation": "ev", "num_sequences": 4,
            "seq_length": 3, "height": HEIGHT, "width": WIDTH, "cache_dir": tmp_path / "cache",
        }  # fmt: skip
        return VideoMattingDataModule(**(defaults | settings))

    return build


def attach(module, **settings):
    teacher, teacher_calls = make_teacher()
    flow, flow_calls = make_flow()
    module.attach(teacher, flow, **settings)
    return teacher_calls, flow_calls


def attached(make, **settings):
    module = make(**settings)
    attach(module)
    return module


def files(tmp_path, pattern="cache/calibration/*/**/*.safetensors"):
    return sorted(tmp_path.glob(pattern))


@pytest.mark.parametrize(
    "source", [Builtin(), COMPOSITES, EvaluationTree("ev"), VIDEOS, CUT_OUTS], ids=repr
)
@pytest.mark.parametrize("augment", [True, False])
@pytest.mark.slow
def test_calibration_sequences_of_every_source(make, source, augment):
    module = make(source=source, augment=augment)
    state = torch.random.get_rng_state()
    module.setup("fit")
    _, flow_calls = attach(module)
    assert torch.equal(state, torch.random.get_rng_state())
    assert [int(clip.index) for clip in module.calibration_set] == [0, 1, 2, 3]
    assert len(module.calibration_set) == 4
    clip = module.calibration_set[2]
    assert clip.src.shape == (3, 3, HEIGHT, WIDTH)
    assert clip.teacher_pha.shape == (3, 1, HEIGHT, WIDTH)
    assert clip.flow.shape == (2, 2, HEIGHT, WIDTH)
    assert clip.visible.shape == (2, 1, HEIGHT, WIDTH)
    states = [state.shape for state in clip.teacher_state]
    assert states == [(3, 1, HEIGHT // s, WIDTH // s) for s in (2, 4)]
    images = (clip.src, clip.pha, clip.fgr, clip.teacher_pha, clip.flow, clip.visible)
    tensors = (*images, *clip.teacher_state, *clip.first_state)
    assert {tensor.dtype for tensor in tensors if tensor is not None} == {torch.float32}
    assert torch.equal(clip.pha, clip.teacher_pha) == (source == VIDEOS)
    assert len(flow_calls) == 4
    assert (clip.flow == 0.5).all()
    assert set(clip.visible.unique().tolist()) <= {0, 1}


def test_half_of_the_sequences_begin_with_a_settled_state(make):
    module = attached(make, settle=5)
    teacher, _ = make_teacher()
    settled = [bool(clip.first_state[0].any()) for clip in module.calibration_set]
    assert settled.count(True) == 2
    for clip, is_settled in zip(module.calibration_set, settled, strict=True):
        # Frames 0, 1, 2 to and fro, up to frame 0.
        warmup = teacher.forward(clip.src[None, [1, 0, 1, 2, 1]])
        for state, warmup_states in zip(clip.first_state, warmup.state, strict=True):
            expected = warmup_states[0, -1] * is_settled
            torch.testing.assert_close(state, expected, atol=1e-3, rtol=0)
        # The teacher's outputs belong to the stored frames.
        first_state = tuple(state[None] for state in clip.first_state)
        output = teacher.forward(clip.src[None], first_state)
        torch.testing.assert_close(clip.teacher_pha, output.pha[0])
        for states, expected in zip(clip.teacher_state, output.state, strict=True):
            torch.testing.assert_close(states, expected[0], atol=1e-3, rtol=0)
    assert make().fingerprint()["settle"] == 0
    batch = next(iter(module.train_dataloader()))
    shapes = [state.shape for state in batch.first_state]
    assert shapes == [(1, 1, HEIGHT // s, WIDTH // s) for s in (2, 4)]


def test_a_sequence_at_a_time_whatever_their_number(make):
    reports = []
    teacher_calls, flow_calls = attach(
        make(num_sequences=9), progress=lambda *report: reports.append(report)
    )
    assert teacher_calls == [(1, 3, 3, HEIGHT, WIDTH)] * 9
    assert flow_calls == [(3, 3, HEIGHT, WIDTH)] * 9
    assert sorted(reports, key=lambda report: report[2]) == [
        *((i, 9, "calibration sequences") for i in range(1, 10)),
        *((i, 9, "drawing sequences") for i in range(1, 10)),
        *((i, 9, "looking for calibration sequences") for i in range(9)),
    ]


def test_a_file_is_made_once_and_verified_once_in_a_process_unless_it_changes(
    make, tmp_path, monkeypatch
):
    verified = []
    read = storage.read_tensors

    def counting(path, verify=True):
        if verify:
            verified.append(path.name)
        return read(path, verify)

    monkeypatch.setattr(storage, "read_tensors", counting)
    written = attached(make)
    attach(written.batches(2, None))
    assert len(list(written.calibration_set)) == 4
    assert verified == []
    reopened = make()
    assert attach(reopened) == ([], [])
    assert len(verified) == 4
    assert attach(reopened.batches(2, 3)) == ([], [])
    assert len(list(reopened.calibration_set)) == 4
    assert len(verified) == 4
    os.utime(files(tmp_path)[2], (1, 1))
    assert len(list(reopened.calibration_set)) == 4
    assert verified[4:] == ["00002.safetensors"]


def test_other_batches_are_of_the_same_clips(make):
    module = make()
    view = module.batches(2, 3)
    attach(view)
    assert view.calibration_set is module.calibration_set
    assert [len(data.train_dataloader()) for data in (module, view)] == [4, 3]
    assert (module.batch_size, module.steps_per_epoch) == (1, None)
    assert view.fingerprint() == module.fingerprint() | {"batch_size": 2, "steps_per_epoch": 3}
    with pytest.raises(PTQ4VMError, match=r"batch_size .* 1, got 0"):
        module.batches(0, None)


def test_a_fit_goes_on_where_its_module_says(make):
    module = attached(make, num_sequences=8, batch_size=2)
    epochs = module.train_dataloader().sampler
    _, second = list(epochs), list(epochs)
    module.trainer = a_trainer(resume_position=(1, 3))
    assert list(module.train_dataloader().sampler) == second[6:]
    module.trainer.training = False
    assert list(module.train_dataloader().sampler) != second[6:]


def a_trainer(device="cpu", **module):
    strategy = SimpleNamespace(root_device=torch.device(device))
    fitted = SimpleNamespace(**module)
    return SimpleNamespace(training=True, lightning_module=fitted, strategy=strategy)


def test_batches_of_a_fit_become_floats_on_the_device(make):
    module = attached(make, num_sequences=2, batch_size=2, settle=2)
    (expected,) = module.train_dataloader()
    module.trainer = a_trainer()
    (small,) = module.train_dataloader()
    assert (small.src.dtype, small.flow.dtype) == (torch.uint8, torch.float16)
    batch = module.on_after_batch_transfer(small, 0)
    for value, expected_value in zip(batch, expected, strict=True):
        torch.testing.assert_close(value, expected_value, rtol=0, atol=0)
    assert not module.train_dataloader().pin_memory
    module.trainer = a_trainer("cuda")
    assert module.train_dataloader().pin_memory


def test_an_interrupted_run_goes_on(make, tmp_path):
    def interrupt(done, total, task):
        if done == 2 and task == "calibration sequences":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        attach(make(), progress=interrupt)
    assert len(files(tmp_path)) == 2
    module = make()
    teacher_calls, flow_calls = attach(module)
    assert len(teacher_calls) == len(flow_calls) == 2
    assert not list(tmp_path.glob("cache/**/.*"))
    fresh = attached(make, cache_dir=tmp_path / "other")
    for clip, expected in zip(module.calibration_set, fresh.calibration_set, strict=True):
        assert torch.equal(clip.src, expected.src)


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: data[: len(data) // 2],
        lambda data: data[:-9] + bytes([data[-9] ^ 1]) + data[-8:],
        lambda data: data.replace(b"00001.safetensors", b"00002.safetensors"),
    ],
)
def test_a_damaged_file_is_remade_with_a_warning(make, tmp_path, damage):
    module = attached(make)
    before = module.calibration_set[1]
    (path,) = tmp_path.glob("cache/calibration/*/00001.safetensors")
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(PTQ4VMError, match=r"00001\.safetensors"):
        module.calibration_set[1]
    with pytest.warns(UserWarning, match=r"00001\.safetensors"):
        attach(make())
    after = module.calibration_set[1]
    for name in ("src", "teacher_pha", "flow"):
        assert torch.equal(getattr(before, name), getattr(after, name))


@pytest.mark.parametrize("change", [
    {"seed": 1}, {"seq_length": 2}, {"num_sequences": 5}, {"augment": False}, {"labels": False},
    {"height": 40}, {"enlarge": 2}, {"source": Composites("fg", "bg", photographs=True)},
])  # fmt: skip
@pytest.mark.slow
def test_every_setting_makes_another_set(make, tmp_path, change):
    attach(make())
    attach(make(**change))
    assert len(list(tmp_path.glob("cache/calibration/*"))) == 2


def test_workers_are_forked_on_linux_alone(monkeypatch):
    monkeypatch.setattr(sys, "platform", "linux")
    assert worker_options(2, list) == {"num_workers": 2, "multiprocessing_context": "fork"}
    monkeypatch.setattr(sys, "platform", "darwin")
    assert worker_options(2, list) == {"num_workers": 0, "multiprocessing_context": None}


def test_other_files_and_networks_make_another_set(make, tmp_path):
    attach(make())
    make().attach(make_teacher("another")[0], make_flow()[0])
    make().attach(make_teacher()[0], make_flow("another")[0])
    write_backgrounds(tmp_path / "bg", stills=("room", "hall", "yard"))
    attach(make())
    assert len(list(tmp_path.glob("cache/calibration/*"))) == 4


def test_enlarged_sequences_have_the_size_asked_for(make):
    sources = [COMPOSITES, VIDEOS, CUT_OUTS, Builtin(), EvaluationTree("ev")]
    module = attached(make, source=sources, num_sequences=5, enlarge=1.5)
    for clip in module.calibration_set:
        assert clip.src.shape[-2:] == clip.pha.shape[-2:] == (HEIGHT, WIDTH)
    with pytest.raises(PTQ4VMError, match=r"enlarge .* 1, got 0\.5"):
        make(enlarge=0.5)


def test_photographs_are_backgrounds_too(make, tmp_path):
    backgrounds = []
    for photographs in (False, True):
        source = Composites("fg", "bg", photographs=photographs)
        clips = source.open(DataSettings(root=tmp_path)).names
        backgrounds.append({clip.split("+")[1] for clip in clips})
    plain, with_photographs = backgrounds
    assert {"coffee.png", "brick.png"} <= with_photographs - plain
    assert plain < with_photographs
    assert len(attached(make, source=source).calibration_set) == 4


@pytest.mark.parametrize("source", [Builtin(), COMPOSITES, EvaluationTree("ev"), PLAIN], ids=repr)
@pytest.mark.slow
def test_label_free_calibration_knows_and_needs_no_labels(make, tmp_path, source):
    write_evaluation(tmp_path / "plain", parts=("com",))
    module = make(source=source, labels=False, augment=False)
    _, flow_calls = attach(module)
    clip = module.calibration_set[0]
    assert torch.equal(clip.pha, clip.teacher_pha)
    assert clip.fgr is None
    assert len(flow_calls) == 4  # the exact flow would depend on the true alpha


def test_several_sources_take_turns(make):
    module = attached(make, source=[COMPOSITES, VIDEOS, CUT_OUTS], num_sequences=5, augment=False)
    clips = module.calibration_set
    has_grey_person = [clip.fgr is not None and clip.fgr[0].std() < 0.01 for clip in clips]
    assert has_grey_person == [False, False, True, False, False]  # cut out of the video
    assert [clip.fgr is not None for clip in clips] == [True, False, True, True, False]
    has_true_alpha = [not torch.equal(clip.pha, clip.teacher_pha) for clip in clips]
    assert has_true_alpha == [True, False, True, True, False]
    assert next(iter(module.batches(5, None).train_dataloader())).pha.shape[0] == 5


def test_people_cut_out_are_composed_with_other_backgrounds(make, tmp_path):
    write(tmp_path / "wall" / "train" / "wall" / "0.png", picture(5))
    write_video(tmp_path / "short" / "a.avi", frames=3)
    module = attached(make, source=CutOuts("short", "wall"), augment=False)
    teacher, _ = make_teacher()
    alpha = teacher.forward(torch.zeros(1, 3, 3, HEIGHT, WIDTH)).pha[0]
    video = torch.stack([to_unit(frame) for frame in open_frames(tmp_path / "short" / "a.avi")])
    foreground = 1 - video  # as of make_teacher
    expected = foreground * alpha + to_unit(picture(5)) * (1 - alpha)
    torch.testing.assert_close(module.calibration_set[0].src, expected, atol=1 / 255, rtol=0)


def test_held_out_clips_are_seen_by_scoring_alone(make, tmp_path):
    settings = {"source": [COMPOSITES, VIDEOS, CUT_OUTS], "held_out": ["b", "room", "0001"]}
    frames = []
    for seed in (1, 2):
        write_all(tmp_path / "vid" / "b.avi", shot(seed, 8))
        write(tmp_path / "bg" / "train" / "room" / "0.png", picture(seed, 40, 40))
        write_all(tmp_path / "fg" / "train" / "fgr" / "0001", shot(seed, 6))
        module = attached(make, num_sequences=12, cache_dir=tmp_path / f"{seed}", **settings)
        frames.append(torch.stack([clip.src for clip in module.calibration_set]))
    assert torch.equal(*frames)
    clips = list(attached(make, evaluation=None, score_held_out=True, **settings).evaluation_set)
    assert {clip.name for clip in clips} == {"vid/b.avi"}
    assert clips[0].pha is None
    for layer, source, names in (
        ("videos", VIDEOS, ["*"]),
        ("foregrounds", COMPOSITES, ["000*"]),
        ("backgrounds", COMPOSITES, ["room", "hall", "street"]),
    ):
        with pytest.raises(PTQ4VMError, match=f"{layer} .* held_out"):
            make(source=source, held_out=names).setup("fit")


def test_references_are_the_float_network_over_whole_clips(make, tmp_path):
    """Compute the references once, with the state carried over from chunk to chunk."""

    def counting(src, state=None):
        calls.append(len(src[0]))
        start = torch.zeros(()) if state is None else state[0][0]
        steps = start + torch.arange(1, src.shape[1] + 1) / 10
        pha = steps.view(1, -1, 1, 1, 1).expand(1, -1, 1, *src.shape[-2:])
        return MattingOutput(src, pha, (steps[None],))

    calls = []
    teacher = Teacher(counting, "counting")
    for _ in range(2):
        module = make(eval_chunk=2)
        module.add_references(teacher)
        chunks = [module.evaluation_set[i] for i in range(len(module.evaluation_set))]
        ends = [round(float(clip.float_pha[-1].mean()), 3) for clip in chunks]
        assert ends == [0.2, 0.4, 0.5] * 3
        assert calls == [2, 2, 1] * 3


def test_each_sequence_is_augmented_in_its_own_way(make, tmp_path):
    write_evaluation(tmp_path / "single", names=("s/c",), frames=3)
    for augment in (True, False):
        module = attached(make, source=EvaluationTree("single"), num_sequences=2, augment=augment)
        first, second = module.calibration_set
        assert torch.allclose(first.src, second.src, rtol=0, atol=0.02 * augment) != augment


def test_sequences_take_clips_in_turn_and_begin_anywhere(tmp_path):
    source = EvaluationTree(write_evaluation(tmp_path, frames=9)).open()
    positions = draw_sequences(source, count=12, length=3, seed=0)
    for begin in range(0, 12, 3):
        assert {position.clip for position in positions[begin : begin + 3]} == {0, 1, 2}
    starts = {position.start for position in positions}
    assert len(starts) > 3
    assert starts <= set(range(7))
    assert draw_sequences(source, 12, 3, seed=0) == positions
    assert draw_sequences(source, 12, 3, seed=1) != positions


def test_single_frames_need_no_flow_and_settle_on_themselves(make):
    module = make(seq_length=1, settle=3)
    _, flow_calls = attach(module)
    assert flow_calls == []
    assert module.calibration_set[0].flow.shape == (0, 2, HEIGHT, WIDTH)
    assert sum(bool(clip.first_state[0].any()) for clip in module.calibration_set) == 2


def test_per_frame_teachers_have_no_state(make):
    module = make(batch_size=2)
    module.attach(make_teacher(states=0)[0], make_flow()[0])
    assert module.calibration_set[0].teacher_state == ()
    assert next(iter(module.train_dataloader())).teacher_state == ()


def test_batches(make):
    module = attached(make, batch_size=2)
    batches = list(module.train_dataloader())
    assert sorted(torch.cat([batch.index for batch in batches]).tolist()) == [0, 1, 2, 3]
    for batch in batches:
        assert batch.src.shape == (2, 3, 3, HEIGHT, WIDTH)
        assert batch.teacher_state[0].shape == (2, 3, 1, HEIGHT // 2, WIDTH // 2)
        assert batch.visible.shape == (2, 2, 1, HEIGHT, WIDTH)
        for i, index in enumerate(batch.index):
            assert torch.equal(batch.src[i], module.calibration_set[int(index)].src)


@pytest.mark.parametrize(("steps", "size"), [(5, 3), (1, 2), (2, 2)])
def test_steps_per_epoch_in_shuffled_passes(make, steps, size):
    module = attached(make, batch_size=size, steps_per_epoch=steps)
    indices = [batch.index.tolist() for batch in module.train_dataloader()]
    module.trainer = a_trainer(keeps_sequences=True)
    assert [batch.tolist() for batch in module.train_dataloader()] == indices
    assert [len(batch) for batch in indices] == [size] * steps
    flat = [index for batch in indices for index in batch]
    for begin in range(0, len(flat), 4):
        shuffled_pass = flat[begin : begin + 4]
        assert len(set(shuffled_pass)) == len(shuffled_pass)


def test_the_order_follows_seed_and_epoch(make):
    def orders(seed, epochs):
        sampler = modules[seed].train_dataloader().sampler
        return [list(sampler) for _ in range(epochs)]

    modules = [attached(make, num_sequences=8, seed=seed) for seed in (0, 1)]
    first = orders(0, 3)
    assert first == orders(0, 3)
    assert first[0] != first[1]
    assert first != orders(1, 3)
    sampler = modules[0].train_dataloader().sampler
    sampler.set_epoch(2)
    assert list(sampler) == first[2]


@pytest.mark.parametrize("loader", ["val_dataloader", "test_dataloader", "predict_dataloader"])
def test_evaluation_comes_in_ordered_chunks(make, loader):
    module = make(eval_chunk=2)
    module.setup("test")
    chunks = list(getattr(module, loader)())
    clips = ("set_a/one", "set_a/two", "set_b/one")
    expected = [(name, start) for name in clips for start in (0, 2, 4)]
    assert [(chunk.name, chunk.start) for chunk in chunks] == expected
    assert [chunk.src.shape[:2] for chunk in chunks[:3]] == [(1, 2), (1, 2), (1, 1)]
    assert chunks[0].pha.shape == (1, 2, 1, HEIGHT, WIDTH)
    assert isinstance(chunks[0].start, int)
    with pytest.raises(ValueError, match="batch size of 1"):
        collate_chunk(chunks[:2])


def test_evaluation_limits(make):
    chunks = list(make(eval_clips=2, eval_frames=3).val_dataloader())
    lengths = [(chunk.name, chunk.src.shape[1]) for chunk in chunks]
    assert lengths == [("set_a/one", 3), ("set_a/two", 3)]
    assert len(make(eval_clips=99, eval_frames=99).val_dataloader()) == 3


def test_builtin_evaluation_needs_the_portrait_cut_out_and_no_flow(make, tmp_path):
    module = make(source=Builtin(), evaluation=None, eval_frames=2)
    module.setup("test")
    with pytest.raises(PTQ4VMError, match="attach"):
        module.val_dataloader()
    teacher, calls = make_teacher()
    module.attach(teacher)
    chunk = next(iter(module.val_dataloader()))
    assert chunk.src.shape == (1, 2, 3, HEIGHT, WIDTH)
    with pytest.raises(PTQ4VMError, match=r"attach\(teacher, flow\)"):
        module.calibration_set  # noqa: B018
    again = make(source=Builtin(), evaluation=None)
    again.attach(teacher)
    again.val_dataloader()
    assert len(calls) == 1  # the cut-out is cached
    again.attach(make_teacher("another")[0])
    again.val_dataloader()
    assert len(files(tmp_path, "cache/cutouts/*")) == 2


@pytest.mark.parametrize("cached", [0, 2])
@pytest.mark.slow
def test_processes_that_draw_ahead_make_the_same_set(make, tmp_path, cached):
    settings = {"source": [COMPOSITES, CUT_OUTS, VIDEOS], "num_sequences": 5}
    alone = attached(make, **settings)
    with_workers = attached(make, **settings, num_workers=2, cache_dir=tmp_path / "workers")
    for file in files(tmp_path, "workers/calibration/*/*.safetensors")[: 5 - cached]:
        file.unlink()  # simulate an interrupted run
    attach(with_workers)
    for clip, expected in zip(with_workers.calibration_set, alone.calibration_set, strict=True):
        torch.testing.assert_close(clip.src, expected.src)


@pytest.mark.parametrize("augment", [True, False])
@pytest.mark.slow
def test_workers_compose_the_people_that_a_gpu_has_cut_out(make, augment):
    settings = {"source": [CUT_OUTS, COMPOSITES], "num_sequences": 7, "augment": augment}
    alone, with_workers = make(**settings), make(**settings, num_workers=4)
    teacher, calls = make_teacher()
    alone.attach(teacher, create_flow("dis"))
    count = len(calls)
    with_workers.attach(teacher._replace(cache_folder="cuda"), create_flow("dis"))
    assert len(calls) == 2 * count  # none in a worker, which couldn't use CUDA
    assert with_workers.calibration_set.folder != alone.calibration_set.folder
    torch.testing.assert_close([*with_workers.calibration_set], [*alone.calibration_set])


@pytest.mark.parametrize(("megabytes", "count"), [(64, 0), (130, 1), (1000, 15), (1100, 16)])
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has loader processes")
def test_processes_fit_into_shared_memory(megabytes, count, monkeypatch):
    """Use batches of 30 MB, as in the recipe `full`. Docker's default shared memory is 64 MB."""
    workers._warn_of_shared_memory.cache_clear()
    free = SimpleNamespace(free=megabytes * 10**6)
    monkeypatch.setattr(workers.shutil, "disk_usage", lambda _: free)
    batch = [torch.zeros(30, 10**6, dtype=torch.uint8), "name", None]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            assert worker_options(16, lambda: batch)["num_workers"] == count
    assert len(caught) == (1 if count < 16 else 0)
    assert all("--ipc=host" in str(warning.message) for warning in caught)


def test_a_gpu_gets_processes_that_load_data(monkeypatch):
    monkeypatch.setattr(workers, "available_cores", lambda: 16)
    assert choose_workers(None, on_gpu=False) == choose_workers(0, on_gpu=True) == 0
    assert choose_workers(None, on_gpu=True) == 4
    assert choose_workers(None, on_gpu=True, work="composing") > 4
    monkeypatch.setattr(distributed, "world_size", lambda: 4)
    assert choose_workers(None, on_gpu=True) == 2


SRUN = {"SLURM_NTASKS": "16", "SLURM_NNODES": "2"}


@pytest.mark.parametrize(
    ("cores", "processes", "variables"),
    [
        (8, 16, SRUN | {"SLURM_CPUS_PER_TASK": "8"}),
        (64, 16, SRUN),  # without binding
        (64, 1, SRUN),  # before the processes connect
        (64, 16, {"LOCAL_WORLD_SIZE": "8"}),
        (64, 16, {"LOCAL_WORLD_SIZE": "8", "SLURM_NTASKS": "2", "SLURM_CPUS_PER_TASK": "64"}),
        (64, 8, {"SLURM_NTASKS": "1", "SLURM_CPUS_PER_TASK": "64"}),
        (64, 16, {}),  # Lightning's launcher on two machines
    ],
)
def test_workers_are_counted_by_the_processes_of_a_machine(
    cores, processes, variables, monkeypatch
):
    monkeypatch.setattr(workers, "available_cores", lambda: cores)
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr(distributed, "world_size", lambda: processes)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert choose_workers(None, on_gpu=True, work="composing") == 6
    assert workers.choose_threads(None) == 8
    if sys.platform == "linux":
        monkeypatch.setattr(workers.shutil, "disk_usage", lambda _: SimpleNamespace(free=8 * 1400))
        monkeypatch.setattr(workers, "_warn_of_shared_memory", lambda _: None)
        batch = [torch.zeros(100, dtype=torch.uint8)]
        counts = [worker_options(9, lambda: batch, pools=n)["num_workers"] for n in (1, 2)]
        assert counts == [6, 2]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has loader processes")
def test_a_daemon_process_takes_no_workers(monkeypatch):
    monkeypatch.setattr(workers, "available_cores", lambda: 16)
    monkeypatch.setattr("multiprocessing.current_process", lambda: SimpleNamespace(daemon=True))
    assert choose_workers(None, on_gpu=True) == 0
    with pytest.warns(UserWarning, match="num_workers .* daemon"):
        assert worker_options(2)["num_workers"] == 0


@pytest.mark.filterwarnings("ignore:/dev/shm is too small")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has loader processes")
def test_pinned_batches_are_in_memory_twice(monkeypatch):
    monkeypatch.setattr(workers, "available_memory", lambda: 8_000)
    batch = [torch.zeros(100, dtype=torch.uint8)]
    workers_count = worker_options(99, lambda: batch, is_pinned=True)["num_workers"]
    prefetched = 2 * workers_count * batch[0].nbytes  # PyTorch's prefetch_factor
    assert 7_000 < 2 * prefetched <= 8_000


@pytest.mark.slow
def test_loader_processes(make):
    limits = {"num_workers": 1, "eval_clips": 1, "eval_frames": 2}
    module = attached(make, source=Builtin(), evaluation=None, **limits)
    assert len(list(module.train_dataloader())) == 4
    assert next(iter(module.val_dataloader())).name == "builtin_test/0000"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has loader processes")
def test_a_loader_process_does_not_wait_for_the_threads_of_an_abandoned_video(tmp_path, request):
    with open_writer(tmp_path / "clip.mp4", (48, 64)) as writer:
        for frame in torch.zeros(30, 48, 64, 3, dtype=torch.uint8):
            writer.write(frame.numpy())
    gc.disable()
    request.addfinalizer(gc.enable)
    garbage = [iter(open_frames(tmp_path / "clip.mp4"))]
    next(garbage[0])
    garbage.append(garbage)  # a cycle, as in the traceback of an error
    del garbage
    loader = DataLoader([7], worker_init_fn=lambda _: gc.collect(), timeout=20, **worker_options(1))
    assert list(loader) == [7]


def test_each_process_makes_its_share_and_the_first_the_portrait(make, monkeypatch):
    monkeypatch.setattr(distributed, "world_size", lambda: 2)
    monkeypatch.setattr(distributed, "gather", lambda value: [value])
    monkeypatch.setattr(distributed, "broadcast_from_main", lambda function, *args: function(*args))
    shares, loaders = [], []
    for rank in range(2):
        monkeypatch.setattr(distributed, "rank", lambda rank=rank: rank)
        module = make(num_sequences=5)
        teacher_calls, _ = attach(module)
        shares.append(len(teacher_calls))
        loaders.append(module.train_dataloader())
    assert shares == [3, 2]
    order = [int(batch.index) for step in zip(*loaders, strict=True) for batch in step]
    assert len(order) == 6
    assert sorted(order[:5]) == [0, 1, 2, 3, 4]  # the ranks divide one pass
    with pytest.raises(PTQ4VMError, match=r"2 processes.* num_sequences = 1\."):
        attach(make(num_sequences=1))


MISTAKES = [
    *(({name: low - 1}, f"{name} .* {low}, got {low - 1}") for name, low in LEAST.items()),
    ({"source": "films"}, "source .* Builtin, Composites, .*'films'"),
    ({"source": [COMPOSITES, "videos"]}, "source .* Builtin, Composites"),
    ({"source": []}, "source .* Builtin, Composites"),
    ({"source": [Auto(), VIDEOS]}, "Auto .* other sources"),
    ({"source": Composites("no", "bg")}, "no .* foregrounds"),
    ({"evaluation": "no"}, "no .* evaluation sets"),
    ({"seq_length": 7}, "seq_length = 7 .* 6, in clip train/000"),
    ({"source": VIDEOS, "seq_length": 9}, "seq_length = 9 .* 8, in clip vid/a.avi"),
]


@pytest.mark.parametrize(("settings", "message"), MISTAKES)
def test_mistakes_in_settings_are_explained(make, settings, message):
    with pytest.raises(PTQ4VMError, match=message):
        make(**settings).setup("fit")


def test_clips_too_short_are_passed_over(make, tmp_path):
    write_foregrounds(tmp_path / "fg", clips=("0000", "0001", "long"), frames=6)
    write_foregrounds(tmp_path / "fg", clips=("a", "b", "long"), frames=8)
    module = attached(make, seq_length=8, num_sequences=4)
    assert len(module.calibration_set) == 4


def test_a_cache_that_cannot_be_written_is_explained(make, tmp_path):
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(PTQ4VMError, match=r"cache_dir .*PTQ4VM_CACHE"):
        attach(make(cache_dir=tmp_path / "file"))


def test_the_cache_is_where_the_environment_says(monkeypatch, tmp_path):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path))
    assert VideoMattingDataModule().cache_dir == tmp_path


AUTO = {"class_path": "ptq4vm.data.Auto", "init_args": {"photographs": True}}


@pytest.mark.parametrize("source", [Auto(), AUTO, [AUTO]])
def test_the_built_in_root_never_reads_the_working_directory(source, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = VideoMattingDataModule(root="builtin", source=source)
    assert data.settings() == VideoMattingDataModule().settings()


def test_tensors_from_the_loader_of_a_subclass_reach_the_device():
    clips = torch.zeros(2, 2, 3, 4, 4)
    assert VideoMattingDataModule().transfer_batch_to_device(clips, torch.device("meta"), 0).is_meta


@pytest.mark.parametrize("name", ["batch_size", "global_batch_size", "steps_per_epoch"])
@pytest.mark.parametrize("value", [0, 10**9])
def test_assigned_batch_settings_have_the_limits_of_the_constructor(name, value):
    with pytest.raises(PTQ4VMError, match=name):
        setattr(VideoMattingDataModule(), name, value)
