"""What travels between a host and its workers: frames, messages and quantized tensors."""
