"""The dense weights and buffers of a model, and who updates them."""
