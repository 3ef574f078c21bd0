"""Measures the HTTP port of masters, and fails if a value is above its goal. Each module here is one part.

python -m bench.web [PART ...]
"""

import sys
from importlib import import_module
from pathlib import Path

PARTS = sorted(file.stem for file in Path(__file__).parent.glob("[a-z]*.py"))


def main(parts: list[str]) -> int:
    if not set(parts) <= set(PARTS):
        sys.exit(f"{__doc__}\nThe parts are: {', '.join(PARTS)}")
    missed = False
    print(f"{'':72} {'measured':>9} {'goal':>7}")
    for part in parts or PARTS:
        for what, value, most in import_module(f"{__package__}.{part}").measure():
            missed |= value > most
            print(f"{what:72} {value:9.2f} {most:7g}{'  missed' * (value > most)}", flush=True)
    return int(missed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
