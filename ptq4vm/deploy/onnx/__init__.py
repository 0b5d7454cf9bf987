"""Export to ONNX, with quantized layers in the QDQ format."""
