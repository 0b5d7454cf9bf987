import datetime
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
from forked import Forked
from torchmetrics import MetricCollection

from ptq4vm.errors import PTQ4VMError
from ptq4vm.metrics import DTSSD, MAD, MSE, Conn, Grad, dtssd, functional, matting_metrics, to_png8

CLASSES = {"mad": MAD, "mse": MSE, "grad": Grad, "conn": Conn, "dtssd": DTSSD}

# Metric classes return float32, the tests average the functions' values in float64.
assert_close = partial(torch.testing.assert_close, check_dtype=False)


def clips(lengths=(3, 2, 4, 1, 2), size=(14, 18)):
    generator = torch.Generator().manual_seed(5)
    pairs = []
    for length in lengths:
        preds = torch.rand(length, 1, *size, generator=generator)
        target = torch.rand(length, 1, *size, generator=generator)
        pairs.append((preds, target))
    return pairs


def test_keys_and_prefix():
    metrics = matting_metrics(prefix="val/")
    metrics.update(*clips()[0])
    assert set(metrics.compute()) == {"val/mad", "val/mse", "val/grad", "val/conn", "val/dtssd"}
    assert "conn" not in matting_metrics(protocol="hr")
    assert not any(metric.higher_is_better for metric in metrics.values())


def test_mean_over_all_frames_of_all_clips():
    metrics = matting_metrics()
    for preds, target in clips():
        metrics.update(preds, target)
    means = metrics.compute()
    for name in CLASSES:
        function = getattr(functional, name)
        values = torch.cat([function(preds, target) for preds, target in clips()])
        assert len(values) == 12
        assert_close(means[name], values.double().mean())


def test_metrics_do_not_share_states():
    # Equal first values must not put two metrics into one torchmetrics compute group.
    metrics = matting_metrics()
    zero = torch.zeros(2, 1, 6, 6)
    metrics.update(zero, zero)
    metrics.update(zero + 0.5, zero)
    assert_close(metrics.compute(), {name: metric.compute() for name, metric in metrics.items()})
    assert metrics.compute()["mad"] != metrics.compute()["mse"]
    names = [state for metric in metrics.values() for state in metric.metric_state]
    assert len(names) == len(set(names)) == 3 * len(CLASSES)


@pytest.mark.parametrize("name", CLASSES)
def test_batch_of_clips_equals_single_clips(name):
    pairs = clips((3, 3))
    single = CLASSES[name]()
    for preds, target in pairs:
        single.update(preds, target)
    batch = CLASSES[name]()
    all_preds, all_targets = zip(*pairs, strict=True)
    batch.update(torch.stack(all_preds), torch.stack(all_targets))
    assert_close(batch.compute(), single.compute())


def test_first_frame_of_every_clip_in_a_batch_counts_as_zero():
    all_preds, all_targets = zip(*clips((1, 1, 1)), strict=True)
    metric = DTSSD()
    metric.update(torch.stack(all_preds), torch.stack(all_targets))
    assert metric.compute() == 0


@pytest.mark.parametrize("scoring", ["float", "png8"])
def test_chunked_equals_whole(scoring):
    preds, target = clips((7,))[0]
    whole, chunked = matting_metrics(scoring), matting_metrics(scoring)
    whole.update(preds, target)
    previous = None
    for preds_chunk, target_chunk in zip(preds.split(3), target.split(3), strict=True):
        chunked.update(preds_chunk, target_chunk, previous)
        previous = (preds_chunk[-1], target_chunk[-1])
    assert_close(chunked.compute(), whole.compute())


def test_png8_quantizes_predictions_only():
    preds, target = clips((3,))[0]
    png8_scoring = matting_metrics("png8")
    png8_scoring.update(preds, target)
    quantized_preds = matting_metrics()
    quantized_preds.update(to_png8(preds), target)
    assert png8_scoring.compute() == quantized_preds.compute()
    float_preds = matting_metrics()
    float_preds.update(preds, target)
    assert png8_scoring.compute()["mad"] != float_preds.compute()["mad"]


def test_high_resolution_options():
    preds, target = (alpha * 0.5 for alpha in clips((2,))[0])
    metrics = matting_metrics(protocol="hr")
    metrics.update(preds, target)
    expected = functional.grad(preds, target, normalize=False).double().mean()
    assert_close(metrics.compute()["grad"], expected)


def test_forward_returns_the_value_of_this_clip():
    metric = DTSSD()
    for preds, target in clips():
        assert_close(metric(preds, target), dtssd(preds, target).double().mean())
    values = torch.cat([dtssd(preds, target) for preds, target in clips()])
    assert_close(metric.compute(), values.double().mean())


def test_long_runs_do_not_drift():
    metric = MAD()
    preds, target = torch.full((1, 1, 2, 2), 0.1), torch.zeros(1, 1, 2, 2)
    metric.update(preds, target)
    metric.mad_total = metric.mad_total * 10_000_000
    metric.mad_frames = metric.mad_frames * 10_000_000
    for _ in range(100):
        metric.update(preds, target)
    assert metric.mad_frames == 10_000_100
    expected = functional.mad(preds, target).item()
    np.testing.assert_allclose(metric.compute().item(), expected, rtol=1e-9)


def test_reset():
    metric = Grad()
    metric.update(*clips()[0])
    metric.reset()
    metric.update(*clips()[1])
    assert_close(metric.compute(), functional.grad(*clips()[1]).double().mean())


def test_refuses():
    with pytest.raises(PTQ4VMError, match="png8"):
        matting_metrics("png")
    with pytest.raises(PTQ4VMError, match="T, 1, H, W"):
        MAD().update(torch.zeros(1, 4, 4), torch.zeros(1, 4, 4))


def _score_shard(rank: int, store: str, folder: str) -> None:
    torch.set_num_threads(1)
    timeout = datetime.timedelta(seconds=60)
    dist.init_process_group(
        "gloo", init_method=f"file://{store}", rank=rank, world_size=2, timeout=timeout
    )
    metrics = matting_metrics()
    shard = clips()[:4] if rank == 0 else clips()[4:]
    for preds, target in shard:
        metrics.update(preds, target)
    torch.save(metrics.compute(), f"{folder}/{rank}.pt")
    dist.destroy_process_group()


def test_two_processes_with_uneven_shards_equal_one(tmp_path):
    both = [Forked(_score_shard, rank, str(tmp_path / "store"), str(tmp_path)) for rank in range(2)]
    for process in both:
        _, errors = process.communicate()
        assert process.returncode == 0, errors
    metrics = matting_metrics()
    for preds, target in clips():
        metrics.update(preds, target)
    for rank in range(2):
        assert_close(torch.load(tmp_path / f"{rank}.pt", weights_only=True), metrics.compute())


def test_a_collection_keeps_metrics_of_other_settings_apart_after_empty_frames():
    class Doubled(MAD):
        def _per_frame(self, *tensors):
            return 2 * super()._per_frame(*tensors)

    metrics = {"mad": MAD(), "png8": MAD("png8"), "doubled": Doubled()}
    metrics |= {"grad": Grad(), "raw": Grad(normalize=False)}
    together = MetricCollection({name: metric.clone() for name, metric in metrics.items()})
    preds, target = torch.rand(2, 2, 1, 16, 16, generator=torch.Generator().manual_seed(0))
    for metric in (together, *metrics.values()):
        metric.update(0 * preds, 0 * target)
        metric.update(preds / 2, target)
    alone = {name: metric.compute() for name, metric in metrics.items()}
    assert len({float(value) for value in alone.values()}) == len(metrics)
    assert together.compute() == alone
