"""Tracing of a custom model with ``torch.export``, and its partition into blocks."""
