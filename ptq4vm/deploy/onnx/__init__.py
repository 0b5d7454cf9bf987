"""The second stage of an export: the trace to ONNX, its inputs and outputs, and its files."""
