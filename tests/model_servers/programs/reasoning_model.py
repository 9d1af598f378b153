"""reasoning_model.py TOKENIZER FOLDER: build a tiny model that reasons and calls a tool.

The model sees only its last few tokens, so the header that its chat template writes selects the
reply, however long the prompt is. Its output layer is solved by least squares, without training.
"""

import sys
from pathlib import Path

import torch
from transformers import AutoTokenizer, MistralConfig, MistralForCausalLM

WINDOW_TOKENS = 12
LOGITS = 12.0, 16.0  # Each token gets a different logprob.
SPLIT = "~"  # A token ends here, although the tokenizer would not end one.


def calling(tool: str, arguments: str) -> str:
    return (
        f"<think>\n{tool} has a fore~cast 🦜 in {tool}.\n</think>\n\nI use {tool}.\n"
        f'<tool_call>\n{{"name": "{tool}", "arguments": {arguments}}}\n</tool_call>'
    )


REPLIES = {
    "answer": "<think>\nGood ne~ws.\n</think>\n\nIt stays dry ☀ all week. END OF REPORT Enjoy!",
    "weather": calling("weather", '{"city":"Zürich 東京","days":3}'),
    "sky__rain": calling("sky__rain", "{}"),
    "Bash": calling("Bash", '{"command": "echo dry > report"}'),
    "exec_command": calling("exec_command", '{"cmd": "echo dry > report"}'),
}


@torch.no_grad()
def main(source: str, folder: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(source, model_max_length=32768)
    tokenizer.add_tokens(["<think>", "</think>", "<tool_call>", "</tool_call>"])
    tokenizer.chat_template = Path(__file__).with_name("reasoning_template.jinja").read_text()
    torch.manual_seed(0)
    config = MistralConfig(
        vocab_size=len(tokenizer), hidden_size=320, intermediate_size=512, num_hidden_layers=1,
        num_attention_heads=2, num_key_value_heads=2, head_dim=32, sliding_window=WINDOW_TOKENS,
        max_position_embeddings=32768, initializer_range=0.05, bos_token_id=1, eos_token_id=2,
    )  # fmt: skip
    model = MistralForCausalLM(config)
    model.model.layers[0].self_attn.q_proj.weight.zero_()  # Positions then make no difference.
    model.model.embed_tokens.weight.mul_(4)
    states, targets = [], []
    for name, reply in REPLIES.items():
        prompt = tokenizer.apply_chat_template(
            [{"role": "user", "content": ""}], tools=[{"function": {"name": name}}],
            add_generation_prompt=True, return_dict=False,
        )  # fmt: skip
        pieces = (tokenizer.encode(piece, add_special_tokens=False) for piece in reply.split(SPLIT))
        ids = [token for piece in pieces for token in piece]
        hidden = model.model(torch.tensor([prompt + ids])).last_hidden_state
        states.append(hidden[0, len(prompt) - 1 :])
        targets += [*ids, config.eos_token_id]
    inputs, logits = torch.cat(states), torch.zeros(len(targets), len(tokenizer))
    logits[range(len(targets)), targets] = torch.linspace(*LOGITS, len(targets))
    model.lm_head.weight.copy_((torch.linalg.pinv(inputs, rtol=1e-5) @ logits).T)
    logprobs = model.lm_head(inputs).log_softmax(-1)[range(len(targets)), targets]
    assert logprobs.min() > -0.5, "Two replies share a window of tokens, and then differ."
    # Harnesses set their own temperature, and must get the greedy reply too.
    model.generation_config.update(do_sample=True, top_k=1)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


if __name__ == "__main__":
    main(*sys.argv[1:])
