"""`run create --chat-template`: find a template, and check that the model can learn to use it.

TRL's `clone_chat_template` adds the tokens that a model lacks, and trains their embeddings. Here
the vocabulary never changes, since LoRA's base model is frozen and pinned. A marker that the
tokenizer lacks is spelled as ordinary text, which works. Only the end of a reply must be one
special token, because generation stops at a token.
"""

from pathlib import Path

from psyche_p2p.common.errors import DataError, ModelError
from psyche_p2p.common.files import open_regular_file, translate_os_errors
from psyche_p2p.common.text import make_printable, show_some
from psyche_p2p.config.fields import MAX_TEMPLATE_CHARACTERS
from psyche_p2p.data.prepare.encoders import ChatTemplate, find_answer_end, load_tokenizer
from psyche_p2p.data.tokens import TOKENIZER
from psyche_p2p.model.checkpoint.pretrained import find_files
from psyche_p2p.model.spec.tokenizer_files import (
    TEMPLATE_FILE,
    read_chat_template,
    read_eos_tokens,
    read_tokenizer_files,
)
from psyche_p2p.model.spec.tokenizer_settings import MAX_SETTINGS_BYTES, TOKENIZER_SETTINGS

_SOURCES = "pass a Jinja file, a tokenizer_config.json, or an instruction-tuned model"
_SHOWN_CHARACTERS = 40
_SHOWN_TOKENS = 4


def find_chat_template(source: str) -> str:
    """Read the template of a file, a model's directory or a hub name. No weights are downloaded.

    Raises:
        ModelError: There is no such model, or it has no usable template.
        StorageError: The file cannot be read.
    """
    path = Path(source).expanduser()
    if path.is_file() or path.suffix in (".jinja", ".json"):
        name = TOKENIZER_SETTINGS if path.suffix == ".json" else TEMPLATE_FILE
        with (
            translate_os_errors("cannot read the chat template", path),
            open_regular_file(path) as file,
        ):
            template = read_chat_template({name: file.read(MAX_SETTINGS_BYTES + 1)})
    else:
        folder = find_files(source, (TEMPLATE_FILE, TOKENIZER_SETTINGS))
        template = read_chat_template(read_tokenizer_files(folder))
    if template is None:
        raise ModelError(f"{source!r} has no chat template", _SOURCES)
    if len(template) > MAX_TEMPLATE_CHARACTERS:
        cause = f"the template of {source!r} has more than {MAX_TEMPLATE_CHARACTERS} characters"
        raise ModelError(cause, _SOURCES)
    return template.replace("\r\n", "\n")  # as Jinja does


def require_answer_end(model: Path, source: str) -> None:
    """Raise DataError unless this template ends a reply with a special token of the model."""
    if find_answer_end(model / TOKENIZER, source) is not None:
        return
    template = ChatTemplate(model, source)
    _, ending = template.write_example()
    shown = repr(ending[:_SHOWN_CHARACTERS]) if ending else "nothing"
    raise DataError(
        f"the chat template ends a reply with {shown}, which is not a special token of this model, "
        "so replies would never end",
        f"in a copy of the template, end each turn with {_name_eos(template)}; or take the "
        "template of a model with the same tokenizer",
    )


def describe_frozen_tokens(model: Path, source: str | None) -> str | None:
    """Warn of the template's special tokens that LoRA's base model may never have been trained on.

    `source` is the given template, or None for the model's own. Returns None if all is well.
    """
    template = ChatTemplate(model, source)
    tokenizer = load_tokenizer(model / TOKENIZER)
    known = {*read_eos_tokens(read_tokenizer_files(model)), *tokenizer.encode("").ids}
    known |= {tokenizer.token_to_id(token) for token in template.named_tokens.values()}
    # Some base models come with a template. An instruction-tuned one stops where that ends a reply.
    if source is None and find_answer_end(model / TOKENIZER) in (None, *known):
        return None
    added = tokenizer.get_added_tokens_decoder()
    used = tokenizer.encode("".join(template.write_example()), add_special_tokens=False).ids
    doubtful = sorted(set(used) & (added.keys() - known))
    if not doubtful:
        return None
    names = show_some((make_printable(added[token].content) for token in doubtful), _SHOWN_TOKENS)
    return (
        f"warning: a base model has often never been trained on {names}, and LoRA leaves their "
        "embeddings frozen. If replies do not end, use full fine-tuning (--full), or pass a "
        f"--chat-template that marks turns with plain text and ends them with {_name_eos(template)}"
    )


def _name_eos(template: ChatTemplate) -> str:
    return make_printable(template.eos_token) or "the model's end-of-text token"
