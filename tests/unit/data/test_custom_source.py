"""Tests of custom data sources. tests/integration/fit/test_hooks.py has their cached clips."""

import pytest

from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.errors import PTQ4VMError


def test_a_source_without_clips_is_named():
    class Empty(Videos):
        def look(self, settings):
            self.names = []

    with pytest.raises(PTQ4VMError, match="Empty has no clips"):
        VideoMattingDataModule(source=Empty()).setup("fit")
