"""The loops that bring a program its batches."""
