"""Retraining: quantization-aware training of several blocks at once, for low-bit activations.

Weight rounding alone can't compensate for 4-bit activations. The blocks with the largest feature
maps suffer most, because they have few channels and take differences of neighboring pixels.

A part is a group of blocks that train together. ``part.py`` defines its interface, and ``rvm.py``
has RVM's three parts. ``stage.py`` retrains a part during a fit, using the layers of ``layer.py``.
"""
