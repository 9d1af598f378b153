"""Write the model folder that the trainer begins with.

    python model.py FOLDER          SmolLM2-135M-Instruct, from Hugging Face
    python model.py FOLDER --small  its tokenizer and 3 million random weights: seconds a step

`--source` takes another name on Hugging Face, or a folder.
"""

import argparse
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM

SMALL = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--small", action="store_true")
    parser.add_argument("--source", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    given = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(given.source)
    tokenizer.save_pretrained(given.folder)
    torch.manual_seed(0)
    if given.small:
        heads = {"num_attention_heads": 4, "num_key_value_heads": 4, "tie_word_embeddings": True}
        ends = {
            key: getattr(tokenizer, key) for key in ("bos_token_id", "eos_token_id", "pad_token_id")
        }
        model = LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **SMALL, **heads, **ends))
    else:
        model = AutoModelForCausalLM.from_pretrained(given.source, dtype=torch.float32)
    model.save_pretrained(given.folder)


if __name__ == "__main__":
    main()
