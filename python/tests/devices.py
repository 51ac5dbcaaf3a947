"""Selects the device of the tests. Import this module before PyTorch, since it may load the stub.

`DOWNPOUR_TEST_DEVICE` is "cpu" (the default), "stub", or a real device such as "cuda:1".
"""

import os

_CHOICE = os.environ.get("DOWNPOUR_TEST_DEVICE", "cpu")

#: The name of the device for PyTorch.
NAME = "cuda" if _CHOICE == "stub" else _CHOICE

if _CHOICE == "stub":
    import stub_cuda as stub
else:
    stub = None
