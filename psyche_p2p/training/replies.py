"""Replies to the same prompts from before and after training, with which a report opens.

Both are generated at the run's end. So no round waits for them, and a restart loses none.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from psyche_p2p.data.prepare.encoders import ChatTemplate
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.spec.init import initial_values
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tokenizer_files import read_chat_template
from psyche_p2p.training.ipc.messages import Answer, Answered
from psyche_p2p.training.sampling import TextGenerator, translate_runtime_errors
from psyche_p2p.training.state import TrainingState

_QUESTIONS = ("Who are you?", "How was your day?", "What is the capital of France?")
_BEGINNINGS = ("The people of the", "In the coming year,", "The most important thing is")
_CUT = "\N{HORIZONTAL ELLIPSIS}"


class _LazyWeights(Mapping[str, Tensor]):
    """Weights that are read one tensor at a time, since the memory may not hold a second model."""

    def __init__(self, names: Sequence[str], read: Callable[[str], Tensor]) -> None:
        self._names = names
        self._read = read

    def __getitem__(self, name: str) -> Tensor:
        return self._read(name).float()

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def compare_replies(state: TrainingState, command: Answer) -> Answered:
    """Reply with the working weights, then replace them by the initial ones and reply again.

    A model with a chat template answers each prompt, and any other model continues it. A model
    without a tokenizer gives no replies.

    Raises:
        DataError: The run's tokenizer or chat template fails.
        ModelError: The model cannot generate.
    """
    generator = TextGenerator.open(state)
    if generator is None:
        return Answered()
    template = _open_chat_template(state)
    prompts = command.prompts or (_BEGINNINGS if template is None else _QUESTIONS)
    if template is None:
        encoded = [generator.encode(prompt) for prompt in prompts]
    else:  # the template writes the special tokens itself
        chats = [template.ask([{"role": "user", "content": prompt}]) for prompt in prompts]
        encoded = [generator.encode(chat, add_special_tokens=False) for chat in chats]
    limit_s = command.limit_s / (2 * len(prompts))

    def reply_to_all() -> Iterator[str]:
        # With one seed for all prompts, a weak model would write the same text for each.
        for seed, prompt in enumerate(encoded):
            made = generator.continue_prompt(prompt, limit_s, seed)
            yield made.text + _CUT if made.is_cut else made.text

    with translate_runtime_errors():
        after = tuple(reply_to_all())
        before = tuple(reply_to_all()) if _load_initial_weights(state) else ()
    return Answered(prompts, before, after, is_chat=template is not None)


def _open_chat_template(state: TrainingState) -> ChatTemplate | None:
    source = read_chat_template(state.read_tokenizer_files())
    if source is None or state.tokenizer_dir is None:
        return None
    return ChatTemplate(state.tokenizer_dir, source)


def _load_initial_weights(state: TrainingState) -> bool:
    """Make the weights from before training the working weights; False if they are not here."""
    config = state.config
    shapes = parameter_shapes(config.model)

    def draw(name: str) -> Tensor:
        return torch.from_numpy(initial_values(config.model, config.run.seed, name, shapes[name]))

    read: Callable[[str], Tensor]
    # The checkpoint of a successor is a snapshot of weights that are trained already.
    if state.options.checkpoint is not None and not config.resume.run:
        read = open_checkpoint(state.options.checkpoint).read_tensor
    elif config.model.lora.rank or not config.resume.param_root:
        read = draw  # new adapters leave their base model as it is
    else:
        return False
    state.model.load_weights(_LazyWeights(list(shapes), read))
    state.model.suffix_gate = compute_gate(config, 0)
    return True
