import numpy as np
import pytest
import torch
from pretend_device import pretend_gpus
from scipy.ndimage import map_coordinates, uniform_filter
from torch.testing import assert_close

from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import forward_backward_mask, photometric_mask, warp
from ptq4vm.flow.functional import _sample_by_gather

H, W = 45, 67


def image(n=2, c=3, dtype=torch.float32):
    return torch.rand(n, c, H, W, generator=torch.Generator().manual_seed(0)).to(dtype)


def constant_flow(dx, dy, n=2):
    return torch.tensor([float(dx), float(dy)]).view(1, 2, 1, 1).expand(n, 2, H, W)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
def test_zero_flow_changes_nothing(dtype):
    x = image(dtype=dtype)
    out = warp(x, torch.zeros(2, 2, H, W))
    assert out.dtype == dtype
    assert torch.equal(out, x)


@pytest.mark.parametrize(("dx", "dy"), [(3, 0), (0, 5), (-4, 2), (7, -6), (-1, -1)])
def test_whole_flow_moves_pixels_exactly(dx, dy):
    x = image()
    out = warp(x, constant_flow(dx, dy))
    rolled = x.roll((-dy, -dx), dims=(-2, -1))
    rows = slice(max(0, -dy), H - max(0, dy))
    columns = slice(max(0, -dx), W - max(0, dx))
    assert torch.equal(out[..., rows, columns], rolled[..., rows, columns])


def test_outside_reads_the_edge():
    x = image()
    out = warp(x, constant_flow(W, 0))
    assert torch.equal(out, x[..., -1:].expand_as(x))


def test_subpixel_flow_equals_scipy():
    picture = image(1, 1, torch.float64)
    generator = torch.Generator().manual_seed(1)
    flow = 3 * torch.randn(1, 2, H, W, dtype=torch.float64, generator=generator)
    y, x = np.mgrid[:H, :W].astype(float)
    flow_x, flow_y = flow[0].numpy()
    coordinates = [y + flow_y, x + flow_x]
    expected = map_coordinates(picture[0, 0].numpy(), coordinates, order=1, mode="nearest")
    warped = warp(picture, flow)
    np.testing.assert_allclose(warped[0, 0].numpy(), expected, atol=1e-10)
    warped_float32 = warp(picture.float(), flow.float())
    np.testing.assert_allclose(warped_float32[0, 0].numpy(), expected, atol=1e-4)


@pytest.mark.parametrize("size", [0.0, 3.0])
def test_deterministic_algorithms_of_a_gpu_warp_as_the_cpu_does(size):
    generator = torch.Generator().manual_seed(1)
    flow = size * torch.randn(2, 2, H, W, generator=generator) + 2
    weights = image(c=1)
    results = []
    for device in ("cpu", "cuda"):
        x = image(c=1).requires_grad_()
        with pretend_gpus():
            torch.use_deterministic_algorithms(True)
            try:
                out = warp(x.to(device), flow.to(device))
                (out * weights.to(device)).sum().backward()
            finally:
                torch.use_deterministic_algorithms(False)
            results.append((out.detach().cpu(), x.grad))
    (cpu_out, cpu_gradient), (gpu_out, gpu_gradient) = results
    assert_close(gpu_out, cpu_out, atol=1e-4, rtol=0)
    assert_close(gpu_gradient, cpu_gradient, atol=1e-4, rtol=0)
    if size == 0:  # the flow is of whole pixels
        assert torch.equal(gpu_out, cpu_out)


@pytest.mark.parametrize("shift", [0.0, 0.4])
def test_gradient_reaches_the_image(shift):
    x = torch.rand(1, 1, 6, 7, dtype=torch.float64, requires_grad=True)
    flow = torch.full((1, 2, 6, 7), shift, dtype=torch.float64)
    assert torch.autograd.gradcheck(lambda v: warp(v, flow), (x,))


def test_consistent_flows_are_visible_inside_the_frame():
    visible = forward_backward_mask(constant_flow(-3, 2), constant_flow(3, -2))
    assert visible.shape == (2, 1, H, W)
    expected = torch.ones(2, 1, H, W)
    expected[..., :2, :] = 0
    expected[..., W - 3 :] = 0
    assert torch.equal(visible, expected)


def test_threshold_of_the_criterion():
    # |wf + wb|^2 = d^2 against 0.01 (3^2 + (3 - d)^2) + 0.5
    for d, expected in ((0.7, 1.0), (0.85, 0.0)):
        threshold = 0.01 * (3**2 + (3 - d) ** 2) + 0.5
        assert (d**2 < threshold) == bool(expected)
        visible = forward_backward_mask(constant_flow(d - 3, 0, 1), constant_flow(3, 0, 1))
        assert visible[..., 20, 20] == expected


def test_occlusion_is_marked():
    # A block moves right by 6 over a still background and uncovers 6 columns.
    backward, forward = torch.zeros(1, 2, H, W), torch.zeros(1, 2, H, W)
    forward[:, 0, 10:30, 20:40] = 6
    backward[:, 0, 10:30, 26:46] = -6
    visible = forward_backward_mask(forward, backward)
    expected = torch.ones(1, 1, H, W)
    expected[..., 10:30, 20:26] = 0
    assert torch.equal(visible, expected)


def test_refuses():
    with pytest.raises(PTQ4VMError, match="floats"):
        warp(torch.zeros(3, H, W), torch.zeros(1, 2, H, W))
    with pytest.raises(PTQ4VMError, match="floats"):
        warp(torch.zeros(1, 1, H, W, dtype=torch.uint8), torch.zeros(1, 2, H, W))
    with pytest.raises(PTQ4VMError, match="flow"):
        warp(image(), torch.zeros(2, H, W, 2))
    with pytest.raises(PTQ4VMError, match="flow"):
        warp(image(), torch.zeros(1, 2, H, W))
    with pytest.raises(PTQ4VMError, match="forward_flow"):
        forward_backward_mask(torch.zeros(1, 2, H, 3), torch.zeros(1, 2, H, W))
    with pytest.raises(PTQ4VMError, match="backward_flow"):
        forward_backward_mask(torch.zeros(2, H, W), torch.zeros(2, H, W))


def test_kept_shapes():
    assert_close(warp(torch.zeros(1, 5, 1, 1), torch.zeros(1, 2, 1, 1)), torch.zeros(1, 5, 1, 1))


def test_photometric_mask_compares_mean_colors():
    generator = torch.Generator().manual_seed(0)
    previous, frame = torch.rand(2, 2, 3, 13, 17, generator=generator)
    flow = torch.tensor([2.0, -1.0]).view(1, 2, 1, 1).expand(2, 2, 13, 17)
    difference = (warp(previous, flow) - frame).numpy()
    # scipy's "nearest" repeats the edge, as this mask does.
    means = np.abs(uniform_filter(difference, (0, 0, 5, 5), mode="nearest"))
    expected = (means < 0.06).all(1, keepdims=True)
    assert 0.05 < expected.mean() < 0.95
    assert_close(photometric_mask(previous, frame, flow) > 0, torch.from_numpy(expected))


def test_photometric_mask_rejects_what_has_been_uncovered_and_bears_noise():
    torch.manual_seed(0)
    frames = torch.full((2, 3, 40, 60), 0.3)
    frames[0, :, 10:30, 10:30] = 0.6
    frames[1, :, 10:30, 18:38] = 0.6
    frames += 0.03 * torch.randn_like(frames)
    flow = torch.zeros(1, 2, 40, 60)
    flow[:, 0, 10:30, 18:38] = -8
    visible = photometric_mask(frames[:1], frames[1:], flow)[0, 0]
    assert visible[10:30, 10:18].mean() < 0.2
    visible[8:32, 8:20] = 1.0  # ignore what was uncovered, with a margin
    assert visible.mean() > 0.99


def test_photometric_mask_of_frames_of_other_sizes():
    with pytest.raises(PTQ4VMError, match="two frames of one shape"):
        photometric_mask(torch.rand(1, 3, 8, 8), torch.rand(1, 3, 8, 9), torch.zeros(1, 2, 8, 9))


def test_the_deterministic_warp_of_gpus_equals_grid_sample_also_beyond_the_edges():
    generator = torch.Generator().manual_seed(0)
    image = torch.rand(2, 3, 5, 7, generator=generator)
    grid = 4 * torch.rand(2, 5, 7, 2, generator=generator) - 2
    x, y = ((grid + 1) / 2 * torch.tensor([6, 4])).unbind(-1)
    expected = torch.nn.functional.grid_sample(image, grid, "bilinear", "border", True)
    torch.testing.assert_close(_sample_by_gather(image, x, y), expected)
