"""Retraining: several blocks learn new weights together, for activations of few bits.

No rounding of the float weights makes up for 4-bit activations, least of all in the blocks with the
largest maps, which have few channels and take differences of neighboring pixels.

``part.py`` says what a part of a network has to provide, and ``rvm.py`` has RVM's three parts.
``stage.py`` retrains a part in the steps of a fit, with the layers of ``layer.py``.
"""
