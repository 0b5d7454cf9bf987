"""Export to LiteRT, by translating the ONNX graph."""
