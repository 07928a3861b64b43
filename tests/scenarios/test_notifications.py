"""A webhook and the metrics learn of a real halt, and the webhook of an ejection and the result."""

from lab.virtual.scenes import lasting, order, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.metrics import render_metrics
from psyche_p2p.observe.notifier import HALT_DELAY_S, Notifier
from psyche_p2p.observe.run_history import fold_events
from psyche_p2p.observe.webhook import Webhook
from psyche_p2p.wire.messages import OwnerAction
from tests.support.observe.chat_server import serve_chat


def test_chat_hears_of_a_halt_its_end_an_ejection_and_the_result(world: World) -> None:
    owner, _, *sleepers = (world.add(name=name) for name in ("anna", "bob", "<!here>", "@everyone"))

    def read_halt_metric() -> str:
        scrape = render_metrics([fold_events(follow_events(owner.options.event_log))])
        (line,) = (line for line in scrape.splitlines() if line.startswith("psyche_halted{"))
        return line.split()[-1]

    with serve_chat() as chat, Webhook(chat.url) as webhook:
        notifier = Notifier(webhook.post, owner.options.event_log, owner.clock)
        owner.listeners.append(notifier.on_event)
        world.start_run(tiny_run(lasting(16)))
        world.until_round(1)
        assert read_halt_metric() == "0"

        for machine in sleepers:
            machine.close_lid()
        world.wait(HALT_DELAY_S + 30)
        assert read_halt_metric() == "1"
        assert "no quorum: waiting for &lt;!here&gt;, \uff20everyone" in chat.read()["text"]

        for machine in sleepers:
            machine.open_lid()
        world.pass_rounds(2)
        world.until(lambda: not owner.seen(events.Stalled)[-1].cause)
        assert read_halt_metric() == "0"
        assert chat.read()["text"] == "Run nano, as seen by anna: The run has resumed."

        banned = sleepers[-1]
        banned.is_honest = False
        banned.kill()
        order(world, OwnerAction.BAN, peer=banned.id)
        result = world.until_exit(owner)
        assert "\uff20everyone was ejected: the run's owner banned it" in chat.read()["text"]
        text = chat.read()["text"]
    assert f"has finished after {result.rounds} rounds" in text
    assert f"{result.history.own_heldout.last.loss:.3f} (round {result.rounds})" in text
    assert chat.requests.empty()
