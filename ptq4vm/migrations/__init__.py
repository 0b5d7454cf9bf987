"""Turns the files of earlier versions into current ones when they are read.

Migrations work on parsed content, change no file, and import no PyTorch, since exported models are
read without it. They don't cover the layout of earlier run folders, which
``results/run_folder.py`` and the report read as they are.

* `formats` has the list of migrations for each kind of file, and :func:`~.formats.upgrade`.
* `models`, `checkpoints`, `exports`, `runs` and `configs` have the migrations.
* `jobs` recognizes the stopped jobs that can't be resumed.

A stored file has the number of its format, ``FORMAT_VERSION`` in the module that writes it. To
change a format, raise that number, add a migration to ``formats.py``, and keep a small file of the
former format in ``tests/data/earlier``. A key that may be missing needs no new format.
"""
