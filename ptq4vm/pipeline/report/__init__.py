"""What is made of finished fits and runs: the HTML report, tables, charts and comparisons.

The report is one file and needs no internet connection. Names from files are escaped, never markup.
Color scales are fixed, so that pictures of different runs are comparable. Runs are listed and
compared without PyTorch.
"""
