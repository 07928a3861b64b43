"""Annotators add to a batch what its objective needs: a teacher's logits, or sampled rollouts."""
