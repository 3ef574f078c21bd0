#!/bin/sh
# Downloads a small embedding model (23 MB, Apache-2.0) from Hugging Face into the directory "model".
set -eu
source=https://huggingface.co/Xenova/all-MiniLM-L6-v2/resolve/main
curl -fsSL --retry 3 --create-dirs -o model/tokenizer.json $source/tokenizer.json
curl -fsSL --retry 3 --create-dirs -o model/model.onnx $source/onnx/model_quantized.onnx
