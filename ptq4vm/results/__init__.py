"""The format of results: folders of fits and runs, their scores and verdicts, without PyTorch."""
