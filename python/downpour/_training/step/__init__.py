"""The tensors of a step, from its batch to its push (docs/internals/step.md)."""
