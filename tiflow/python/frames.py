"""The modules whose frames users do not see in tracebacks."""

#: hidden before the first frame of user code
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
#: hidden after the first frame of user code
INNER_FRAMES = ("tiflow.python.calls", "tiflow.python.runner", "tiflow.sdk.", "tiflow.replay.")
