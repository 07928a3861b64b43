"""An attacker: the last trainer sends its update reversed and enlarged.

Nobody ejects it here, so this shows the harm that it can do between two audits.
"""

from lab.compare import Rule

SCALE = 10.0


class SignFlip(Rule):
    attackers = 1

    def attack(self, update, honest):
        return {name: -SCALE * tensor for name, tensor in update.items()}
