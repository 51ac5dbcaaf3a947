"""Checks of arguments, devices, the environment, signals and the private names of PyTorch.

This file imports nothing, because `downpour.load` and the programs run without PyTorch.
"""
