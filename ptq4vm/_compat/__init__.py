"""Translation of what earlier versions stored and called to today's names.

``import ptq4vm`` puts a finder before Python's own, which answers for moved modules and names. An
old name gives one ``DeprecationWarning``, or a printed line in a command. A module that moved as a
whole gives none. Whatever is renamed gets its line in ``renamed.py`` or ``names.py``.

Stored files have the number of their format, ``FORMAT_VERSION`` in the module that writes them. To
change a format, raise the number, add the translation from the last format at the end of the kind's
line in ``_TRANSLATIONS`` (:mod:`ptq4vm._compat.stored`), and keep a small file of the former format
in ``tests/data/earlier``. A key that may be missing needs no new format.
"""
