"""An outer step: classical momentum in place of Nesterov's, as in FedAvgM (arXiv 1909.06335).

All peers compute this momentum from the published updates, so it is no private state.
"""

from lab.compare import Rule

MOMENTUM = 0.5
OUTER_RATE = 1.0


class HeavyBall(Rule):
    def __init__(self):
        self.velocity = dict.fromkeys(self.shapes, 0.0)

    def outer(self, weights, mean, step):
        for name, weight in weights.items():
            self.velocity[name] = MOMENTUM * self.velocity[name] + step.learning_rate * mean[name]
            weight -= OUTER_RATE * self.velocity[name]
