"""The modules whose frames users do not see in tracebacks and stacks."""

#: left out before the first frame of the user
LEADING_FRAMES = (
    "tiflow.exec.",
    "tiflow.python.",
    "tiflow.sdk.",
    "tiflow.replay.",
    "tiflow.testing.eager",
    "tiflow.django.",
    "asyncio.",
    "contextvars",
    "importlib",
)
#: left out after it
INNER_FRAMES = ("tiflow.python.calls", "tiflow.python.runner", "tiflow.sdk.", "tiflow.replay.")
