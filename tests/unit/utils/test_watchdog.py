"""The end of a run."""

import sys
from types import SimpleNamespace

from ptq4vm.utils import watchdog


def test_wandb_gets_the_status_and_uploads_before_the_timer_starts(monkeypatch):
    log = []
    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(finish=log.append))
    monkeypatch.setattr(watchdog, "world_size", lambda: 2)
    monkeypatch.setattr(watchdog, "rank", lambda: 0)
    monkeypatch.setattr(watchdog, "_known", [])
    monkeypatch.setattr("faulthandler.dump_traceback_later", lambda *_, **__: log.append("timer"))
    watchdog.end_run(143)
    assert log == [143, "timer"]
