"""No other module imports this one, so only a fork server loads it before a call of `facts.look`."""

import tiflow


@tiflow.task
def cleanup() -> None:
    pass
