"""GAC's moving average, against torch's."""

import copy
from types import SimpleNamespace

import lightning.pytorch as L
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from ptq4vm.phases.gac.average import MovingAverage


def test_parameters_are_averaged_once_a_step_and_buffers_follow():
    module = L.LightningModule()
    module.norm = torch.nn.BatchNorm1d(3)
    expected = AveragedModel(copy.deepcopy(module), multi_avg_fn=get_ema_multi_avg_fn(0.8))
    average = MovingAverage(0.8)
    average.setup(None, module, "fit")
    average.on_fit_start(None, module)
    for step in range(1, 5):
        module.norm(torch.randn(4, 3))
        torch.nn.init.normal_(module.norm.weight)
        expected.update_parameters(module)
        for _ in range(2):  # as with accumulated batches
            average.on_train_batch_end(SimpleNamespace(global_step=step))
    average.on_train_end(None, module)
    torch.testing.assert_close(module.state_dict(), expected.module.state_dict())
