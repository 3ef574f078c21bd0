"""Measures workflows. `__main__` holds them to their targets, with the measurements in `trial` and the workflows in
`app`. `costs` shows what steps, replays and waiting workflows cost."""
