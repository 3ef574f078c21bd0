"""The calls of `submit`, `map` and `Client.executor`, which belong to the calling process."""
