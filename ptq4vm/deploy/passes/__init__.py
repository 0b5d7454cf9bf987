"""The third stage of an export: passes that make an ONNX graph faster or smaller."""
