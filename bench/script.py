"""The options and the output that the scripts of `cargo xtask bench` share."""

import argparse
import json
from pathlib import Path


def parser(description, *, bin_dir=True):
    """Returns a parser that has `--output`, and `--bin-dir` unless it is turned off."""
    formatter = argparse.RawDescriptionHelpFormatter
    result = argparse.ArgumentParser(description=description, formatter_class=formatter)
    result.add_argument("-o", "--output", choices=["text", "json"], default="text")
    if bin_dir:
        result.add_argument(
            "--bin-dir", type=Path, default="target/release", help="Downpour's programs"
        )
    return result


def show(value):
    return f"{value:,.0f}" if value > 100 else f"{value:.4g}"


def print_report(report, output):
    """Prints a dictionary of numbers in the format that `--output` selects."""
    if output == "json":
        print(json.dumps(report))
    else:
        for name, value in report.items():
            print(f"{name:30}{show(value):>16}")
