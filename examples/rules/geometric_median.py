"""An aggregation: the point with the least weighted sum of distances to the updates.

After K. Pillutla et al., "Robust Aggregation for Federated Learning", arXiv 1912.13445.
"""

from lab.compare import Rule

ITERATIONS = 8


class GeometricMedian(Rule):
    def aggregate(self, updates, tokens):
        # Weiszfeld's algorithm repeats a weighted mean in which distant updates count less.
        median = tokens @ updates / tokens.sum()
        for _ in range(ITERATIONS):
            distances = (updates - median).norm(dim=1)
            weights = tokens / distances.clamp(min=1e-6)
            median = weights @ updates / weights.sum()
        return median
