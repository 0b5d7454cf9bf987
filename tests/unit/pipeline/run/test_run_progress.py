"""The progress bar of a run."""

from ptq4vm.pipeline.run.progress import RunProgress


def test_the_last_line_shows_no_share_once_the_total_is_dropped(capsys):
    progress = RunProgress()
    with progress.show():
        progress.update(1, 1, "writing the report")
        progress.drop_total()
    last = capsys.readouterr().out.strip().splitlines()[-1]
    assert "writing the report" in last
    assert "%" not in last
