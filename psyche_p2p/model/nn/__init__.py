"""The torch modules: decoders, MoE, LoRA and quantized layers, loss and inference."""
