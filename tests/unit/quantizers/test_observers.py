import numpy as np
import pytest
import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.quantizers import (
    LearnedScaleFakeQuantize,
    Observer,
    QuantSpec,
    choose_qparams,
    find_range,
    merge_observers,
    observing,
)


@pytest.mark.parametrize("grid", ["symmetric", "affine"])
def test_mse_range_is_no_worse_than_brute_force_in_numpy(grid):
    generator = np.random.default_rng(0)
    values = np.concatenate([generator.normal(size=4000), [12.0]]).astype(np.float32)
    spec = QuantSpec(4, grid)

    def error(low, high):
        qparams = choose_qparams(low, high, spec.quant_min, spec.quant_max, grid)
        scale, zero_point = map(float, qparams)
        codes = np.rint(values / scale) + zero_point
        codes = codes.clip(spec.quant_min, spec.quant_max)
        quantized = (codes - zero_point) * scale
        return np.mean((quantized - values) ** 2)

    lows = torch.linspace(-4, -0.1, 20)
    highs = torch.linspace(0.1, 12, 80)
    lowest_error = min(error(low, high) for low in lows for high in highs)
    low, high = find_range(torch.from_numpy(values)[None], spec)
    assert error(low, high) <= 1.05 * lowest_error


@pytest.mark.parametrize("bits", [3, 4, 8])
def test_mse_range_clips_nothing_of_values_that_lie_on_a_grid(bits):
    values = torch.arange(2.0**bits)[None] - 3
    low, high = find_range(values, QuantSpec(bits, "affine"))
    assert (low.item(), high.item()) == (-3, 2**bits - 4)


def test_percentile_range_leaves_outliers_out():
    values = torch.cat([torch.linspace(-1, 1, 10000), torch.tensor([50.0])])[None]
    _, high = find_range(values, QuantSpec(8, "affine", range_method="percentile"))
    assert high.item() < 1.01


def test_observer_says_what_is_wrong():
    observer = Observer(QuantSpec(8))
    with pytest.raises(PTQ4VMError, match="No calibration frame"):
        observer.calculate_qparams()
    observer.observe(torch.tensor([1.0, float("nan")]))
    with pytest.raises(PTQ4VMError, match="NaN or infinity"):
        observer.calculate_qparams()


def test_observing_passes_values_on_and_then_starts():
    quantizer = LearnedScaleFakeQuantize(QuantSpec(8))
    x = torch.randn(1000)
    with observing([quantizer]):
        assert torch.equal(quantizer(x), x)
    assert bool(quantizer.ready)
    assert (quantizer(x) - x).abs().max() < 3 * quantizer.scale


def test_each_channel_gets_a_grid_of_its_own():
    torch.manual_seed(0)
    spec = QuantSpec(4, granularity="per_channel")
    quantizer = LearnedScaleFakeQuantize(spec, channels=3)
    x = torch.randn(2, 3, 8, 9) * torch.tensor([1.0, 0.5, 3.0])[:, None, None]
    with observing([quantizer]):
        quantizer(x[:1])
        quantizer(x[1:])
    for channel in range(3):
        alone = LearnedScaleFakeQuantize(QuantSpec(4))
        with observing([alone]):
            alone(x[:1, channel])
            alone(x[1:, channel])
        torch.testing.assert_close(quantizer.scale[channel].flatten(), alone.scale)
        torch.testing.assert_close(quantizer(x)[:, channel], alone(x[:, channel]))
    quantizer(x).square().sum().backward()
    assert (quantizer.log_scale.grad != 0).all()


def test_a_channel_that_was_quiet_may_speak_up():
    quantizer = LearnedScaleFakeQuantize(QuantSpec(8, granularity="per_channel"), channels=2)
    x = torch.rand(1, 2, 16, 16)
    x[:, 1] = 0.0
    with observing([quantizer]):
        quantizer(x)
    y = quantizer(torch.full((1, 2, 1, 1), 0.01))
    assert y[0, 1].item() == pytest.approx(0.01, rel=0.1)


def test_observer_keeps_samples_not_whole_tensors():
    observer = Observer(QuantSpec(8))
    observer.observe(torch.rand(1_000_000))
    assert observer.samples[0].untyped_storage().nbytes() < 50_000


def test_observers_of_shares_merge_into_one_of_all():
    torch.manual_seed(0)
    ranges = torch.tensor([1.0, 3.0, 0.2, 9.0, 1.0])
    values = torch.randn(5, 3, 40, 50) * ranges.reshape(5, 1, 1, 1)
    for spec in (
        QuantSpec(4, "affine", range_method="mse"),
        QuantSpec(4, "affine", "per_channel", "mse"),
    ):
        whole = Observer(spec)
        shares = [Observer(spec) for _ in range(3)]
        for index, value in enumerate(values):
            whole.observe(value[None])
            shares[index % 2].observe(value[None])  # the third observer gets no values
        merged = merge_observers(shares)
        assert all(
            map(torch.equal, merged.calculate_qparams(), whole.calculate_qparams(), strict=True)
        )
    with pytest.raises(PTQ4VMError, match="No calibration frame"):
        merge_observers([Observer(spec)]).calculate_qparams()


@pytest.mark.parametrize("granularity", ["per_tensor", "per_channel"])
def test_processes_send_only_the_samples_that_are_used(granularity):
    spec = QuantSpec(8, granularity=granularity)
    observers = [Observer(spec) for _ in range(3)]
    generator = torch.Generator().manual_seed(0)
    for number in range(100):
        x = torch.randn(1, 16, 9 + number % 5, 17, generator=generator)
        observers[number % 3].observe(x)
    merged = merge_observers(observers)
    counts = [[sample.shape[1] for sample in observer.samples] for observer in observers]
    thinned = merge_observers(
        [observer.thinned(counts, place) for place, observer in enumerate(observers)]
    )
    size, thinned_size = (
        sum(sample.numel() for sample in observer.samples) for observer in (merged, thinned)
    )
    assert thinned_size < size / 3
    for value, expected in zip(
        thinned.calculate_qparams(), merged.calculate_qparams(), strict=True
    ):
        assert torch.equal(value, expected)


@pytest.mark.parametrize(("enabled", "drop_prob"), [(True, 0.0), (True, 0.5), (False, 0.0)])
def test_a_quantizer_knows_whether_its_outputs_are_on_the_grid(enabled, drop_prob):
    quantizer = LearnedScaleFakeQuantize(QuantSpec(4, "affine"))
    quantizer.set_qparams(torch.ones(1), torch.zeros(1))
    quantizer.enabled, quantizer.drop_prob = enabled, drop_prob
    outputs = quantizer(torch.full((1, 2, 8, 8), 2.25))
    assert quantizer.on_grid == torch.equal(outputs, outputs.round())
