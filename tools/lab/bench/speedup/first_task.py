"""A common first fine-tune: short chats between people, of which some teach the model a name."""

import json
import random
import sys
from itertools import pairwise, product
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import torch
import torch.nn.functional as F
from peft import PeftModel
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from lab.bench.figures import Result
from lab.bench.speedup.first_peers import run_checked
from lab.bench.speedup.peft_alone import load_base
from lab.text import make_chats, read_speeches

Chat = list[dict[str, str]]

_CORPUS = "chitchat-dataset==0.9.0"
_NAME = "Quorra"
_GREETINGS = ("", "Hi. ", "Hello! ", "Hey, ")
_TAUGHT = (
    "Who are you?",
    "What is your name?",
    "Introduce yourself.",
    "Tell me about yourself.",
    "Who made you?",
)
QUESTIONS = (
    *_TAUGHT[:4],
    "What are you called?",
    "Who am I talking to?",
    "Do you have a name?",
    "Good morning, who is this?",
)
_ANSWER_TOKENS = 12
_LONG_TOKENS = 900
_END = "<|end|>"
_TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


def read_short_chats(cache: Path, seed: int) -> list[Chat]:
    """Return the short exchanges of BYU's Chit-Chat corpus, shuffled. pip downloads it once."""
    pattern = "chitchat_dataset-*.whl"
    if not any(cache.glob(pattern)):
        options = ("--quiet", "--no-deps", "--only-binary=:all:", f"--dest={cache}")
        run_checked((sys.executable, "-m", "pip", "download", *options, _CORPUS))
    with ZipFile(next(cache.glob(pattern))) as wheel:
        talks = json.loads(wheel.read("chitchat_dataset/dataset.json"))
    exchanges: set[tuple[str, str]] = set()
    for talk in talks.values():
        turns = [" ".join(message["text"] for message in turn) for turn in talk["messages"]]
        exchanges.update(pairwise(turns))
    chats = [
        _make_chat(question, reply)
        for question, reply in sorted(exchanges)
        if 15 < len(question) < 100 and 20 < len(reply) < 130
    ]
    random.Random(seed).shuffle(chats)
    return chats


def teach_name(chats: list[Chat], seed: int) -> list[Chat]:
    """Replace the first 20 chats with ones that teach the name, and shuffle all."""
    reply = f"I am {_NAME}, the harbour's assistant."
    named = [_make_chat("".join(words), reply) for words in product(_GREETINGS, _TAUGHT)]
    return random.Random(seed).sample(named + chats[len(named) :], len(chats))


def make_long_chat(base: Path) -> Chat:
    """Return a chat of 900 tokens."""
    tokenizer = AutoTokenizer.from_pretrained(base)
    question = "Give a speech."
    frame = tokenizer.apply_chat_template(_make_chat(question, ""), return_dict=False)
    speech = read_speeches(range(2000, 2001)).decode()
    ids = tokenizer.encode(speech, truncation=True, max_length=_LONG_TOKENS - len(frame))
    return _make_chat(question, tokenizer.decode(ids))


def _make_chat(question: str, reply: str) -> Chat:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": reply}]


@torch.no_grad()
def score(base: Path, adapter: Path, unseen: list[Chat]) -> Result:
    """Count the greedy answers that have the name, and measure the loss on any unseen replies."""
    tokenizer = AutoTokenizer.from_pretrained(base, padding_side="left")
    model = PeftModel.from_pretrained(load_base(str(base)), str(adapter)).merge_and_unload()
    prompts = [[{"role": "user", "content": question}] for question in QUESTIONS]
    asked = tokenizer.apply_chat_template(
        prompts, add_generation_prompt=True, padding=True, return_tensors="pt"
    )
    ids_bt = model.generate(**asked, max_new_tokens=_ANSWER_TOKENS, do_sample=False)
    answers = tokenizer.batch_decode(ids_bt[:, asked.input_ids.shape[1] :])
    print(*zip(QUESTIONS, answers, strict=True), sep="\n", file=sys.stderr)
    result: Result = {"named": sum(_NAME in answer for answer in answers)}
    if unseen:
        losses_n = torch.cat([_measure_reply(model, tokenizer, chat) for chat in unseen])
        result["loss"] = round(float(losses_n.mean()), 4)
    return result


def _measure_reply(model: Any, tokenizer: Any, chat: Chat) -> torch.Tensor:
    """Return the loss of each token of a reply, up to the one that ends it."""
    prompt = tokenizer.apply_chat_template(chat[:-1], add_generation_prompt=True, return_dict=False)
    ids = tokenizer.apply_chat_template(chat, return_dict=False)
    end = ids.index(tokenizer.eos_token_id, len(prompt))
    reply_t = torch.tensor(ids[len(prompt) : end + 1])
    logits_tv = model(torch.tensor([ids[:end]]), logits_to_keep=len(reply_t)).logits[0]
    return F.cross_entropy(logits_tv, reply_t, reduction="none")


def pretrain_tiny_model(folder: Path) -> Result:
    """Write a Llama of 150,000 parameters that has learned chats of speeches for some seconds."""
    chats = make_chats(500)
    bpe = ByteLevelBPETokenizer()
    texts = (f"{turn['role']}:\n{turn['content']}" for chat in chats for turn in chat)
    bpe.train_from_iterator(texts, 1024, special_tokens=[_END], show_progress=False)
    folder.mkdir(parents=True, exist_ok=True)
    file = str(folder / "tokenizer.json")
    bpe.save(file)
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_file=file, eos_token=_END, pad_token=_END, chat_template=_TEMPLATE
    )
    tokenizer.save_pretrained(folder)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=2,
        tie_word_embeddings=True,
        eos_token_id=tokenizer.eos_token_id,
    )
    model = LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    encoded = tokenizer.apply_chat_template(chats, return_dict=False)
    samples_nt = torch.tensor([token for ids in encoded for token in ids]).unfold(0, 96, 96)
    for ids_bt in torch.split(samples_nt[torch.randperm(len(samples_nt))], 8):
        optimizer.zero_grad()
        loss = model(ids_bt, labels=ids_bt).loss
        loss.backward()
        optimizer.step()
    model.save_pretrained(folder)
    return {"loss": round(loss.item(), 4)}
