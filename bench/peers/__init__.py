"""Compares tiflow with other systems. docs/reference/benchmarks.md describes the method.

`catalog` lists the systems, and the measurements that apply to each. `rounds` installs them with `install`, and runs
each `trial` as a new process in the Python environment of its system. A trial starts the system through its adapter
in `systems/`, and runs the `measurements`, which only know the interface in `system`. `report` and `plot` show the
medians, and `targets` says which goals tiflow meets.

tiflow is measured as its users call it: its trial is the script in `script/`, and it deploys the app in `app/`.
"""
