import numpy as np
import pytest
import torch

from ptq4vm.deploy.levels import to_frame
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting import matte


def two_shots(make_frames):
    """Create two shots of five and four frames with sensor noise."""
    pictures = make_frames(count=2, seed=3)
    noise = np.random.default_rng(0).integers(0, 3, (9, 49, 65, 3), dtype=np.uint8)
    return pictures[[0] * 5 + [1] * 4] + noise


@pytest.mark.parametrize(("cuts", "counts"), [
    ("auto", [0, 1, 2, 3, 4, 0, 1, 2, 3]),
    ("off", range(9)),
    ([2, 7, 0], [0, 1, 0, 1, 2, 3, 4, 0, 1]),
    (lambda frame: bool(frame[0, 0, 0] >= 0), [0] * 9),
])  # fmt: skip
def test_the_state_is_restarted_at_cuts(model, make_frames, cuts, counts):
    outputs = list(matte(model, two_shots(make_frames), cuts=cuts, runtime="pytorch"))
    # The top left pixel of alpha is the number of frames since the last cut / 10.
    assert [round(output.pha[0, 0] / 25.5) for output in outputs] == list(counts)
    if not callable(cuts):
        for output, count in zip(outputs[1:], counts[1:], strict=True):
            assert output.cut == (count == 0)


def test_frames_are_pulled_one_at_a_time(model, make_frames):
    pulled = []

    def frames():
        for number, frame in enumerate(make_frames(count=4)):
            pulled.append(number)
            yield frame

    stream = matte(model, frames(), runtime="pytorch")
    assert pulled == []
    for number, output in enumerate(stream):
        assert pulled == list(range(number + 1))
        assert output.frame.shape == output.fgr.shape == (49, 65, 3)
        assert output.pha.shape == (49, 65)
        # Inference mode is active in the network only, not in the caller.
        assert not torch.is_inference_mode_enabled()


def test_training_mode_comes_back(model, make_frames):
    model.child, model.frozen = torch.nn.Dropout(), torch.nn.Dropout().eval()
    model.train()
    model.frozen.eval()
    stream = matte(model, make_frames(), runtime="pytorch")
    next(stream)
    assert [module.training for module in (model, model.child, model.frozen)] == [True, True, False]


def test_wrong_frames_and_wrong_networks(model, make_frames):
    frames = make_frames()
    for bad in (frames[0, ..., :2], frames[0].astype(float), frames[0, :-1]):
        with pytest.raises(PTQ4VMError, match="at frame 1"):
            list(matte(model, [frames[0], bad], runtime="pytorch"))
    forward = model._forward

    def return_narrow_alpha(src, count):
        _, pha, _ = forward(src, count)
        return src, pha[..., 1:], count

    def return_nan(src, count):
        _, pha, _ = forward(src, count)
        return src * float("nan"), pha, count

    model._forward = return_narrow_alpha
    with pytest.raises(PTQ4VMError, match=r"pha of \(1, 1, 49, 64\)"):
        list(matte(model, frames, runtime="pytorch"))
    model._forward = return_nan
    with pytest.raises(PTQ4VMError, match="NaN or infinity"):
        list(matte(model, frames, runtime="pytorch"))


def test_rounded_not_truncated():
    levels = torch.tensor([[[0.0, 0.4, 0.6, 254.4, 254.6, 255.0, 300.0, -3.0]]])
    assert to_frame(levels / 255).tolist() == [[0, 0, 1, 254, 255, 255, 255, 0]]
