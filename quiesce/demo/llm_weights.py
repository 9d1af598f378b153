"""Gets SmolLM2 from Hugging Face or a folder, and converts it to GGUF, llama.cpp's file format.

Its authors publish the smallest model as safetensors, and llama.cpp's own converter is a script
that needs torch. `python -m quiesce.demo.llm_weights` fills the cache for later use offline.
"""

from __future__ import annotations

import hashlib
import json
import tempfile
from pathlib import Path
from typing import Any

import gguf
import huggingface_hub

from quiesce.demo.options import DEFAULT_LLM

FILES = ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json")
VOCABULARY_SIZE = 49_152  # of SmolLM2 in every size
QUANTIZATION = gguf.GGMLQuantizationType.Q8_0


def model_file(source: str = DEFAULT_LLM) -> Path:
    """Return the GGUF file of a model, which is made on first use in Hugging Face's cache.

    Args:
        source: A folder with a SmolLM2 model, or the name of one on Hugging Face.

    Raises:
        ValueError: The model cannot be downloaded or read, or is not a SmolLM2.
    """
    folder = Path(source).expanduser()
    if not (folder.exists() or source.startswith(("/", ".", "~"))):
        folder = _download(source)
    if not folder.is_dir():
        raise ValueError(f"{source} is not a folder.")
    if missing := [name for name in FILES if not (folder / name).is_file()]:
        raise ValueError(f"The model {source} has no {', '.join(missing)}.")
    try:
        files = [path.resolve() for path in sorted(folder.iterdir()) if path.is_file()]
        stamps = [(str(path), path.stat().st_size, path.stat().st_mtime_ns) for path in files]
        name = f"{hashlib.sha256(repr(stamps).encode()).hexdigest()[:16]}.{QUANTIZATION.name}.gguf"
        cache = Path(huggingface_hub.cached_assets_path("quiesce"))
        if not (cache / name).exists():
            with tempfile.TemporaryDirectory(dir=cache) as draft:
                _convert(folder, Path(draft, name))
                Path(draft, name).replace(cache / name)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ValueError(f"Cannot convert {source} ({type(error).__name__}: {error}).") from error
    return cache / name


def _download(name: str) -> Path:
    """Return the model's folder in the cache. A model that is there needs no network."""
    cached = [huggingface_hub.try_to_load_from_cache(name, file) for file in FILES]
    if all(isinstance(path, str) for path in cached):
        return Path(str(cached[0])).parent
    try:
        return Path(huggingface_hub.snapshot_download(name, allow_patterns=[*FILES, "*.jinja"]))
    except Exception as error:  # the types differ between releases of its HTTP client
        raise ValueError(
            f"{name} is not a folder, and cannot be downloaded from Hugging Face "
            f"({type(error).__name__})."
        ) from error


def _convert(folder: Path, target: Path) -> None:
    config = json.loads((folder / "config.json").read_bytes())
    if (config["model_type"], config["vocab_size"]) != ("llama", VOCABULARY_SIZE):
        raise ValueError("it is not a SmolLM2 model")
    writer = gguf.GGUFWriter(target, "llama")
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    # transformers 5 has moved this setting.
    writer.add_rope_freq_base(config.get("rope_parameters", config)["rope_theta"])
    _add_tokenizer(writer, folder)
    _add_tensors(writer, folder, config)
    try:
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
    finally:
        writer.close()


def _add_tokenizer(writer: gguf.GGUFWriter, folder: Path) -> None:
    tokenizer = json.loads((folder / "tokenizer.json").read_bytes())
    ids = tokenizer["model"]["vocab"]
    tokens = sorted(ids, key=ids.get)
    special = {token["content"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types(
        [gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in tokens]
    )
    gguf.SpecialVocab(folder, load_merges=True).add_to_gguf(writer, quiet=True)


def _add_tensors(writer: gguf.GGUFWriter, folder: Path, config: dict[str, Any]) -> None:
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    head_size = config["hidden_size"] // config["num_attention_heads"]
    for name, tensor in gguf.SafetensorsLocal(folder / "model.safetensors").tensors.items():
        stored_as = gguf.GGMLQuantizationType[tensor.dtype]
        values = gguf.dequantize(tensor.mmap_bytes(), stored_as).reshape(tensor.shape)
        layer = name.removesuffix(".weight")
        if layer.endswith(("q_proj", "k_proj")):
            # llama.cpp rotates adjacent pairs of a head's values, and transformers its two halves.
            halves = values.reshape(-1, 2, head_size // 2, tensor.shape[1])
            values = halves.swapaxes(1, 2).reshape(tensor.shape)
        key = f"{names[layer]}.weight"
        if values.ndim == 1:
            writer.add_tensor(key, values)
        else:
            writer.add_tensor(key, gguf.quantize(values, QUANTIZATION), raw_dtype=QUANTIZATION)


if __name__ == "__main__":
    print(model_file())
