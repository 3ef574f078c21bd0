"""The recipes for other libraries in docs/guides/agents.md, as the page shows them."""

import threading
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import steps_of
from tests.support.cluster import REPOSITORY, SLOWDOWN, eventually
from tests.support.model_server import ToolCall, model_server, words
from tests.system.docs.reader import blocks

LONG_S = 120 * SLOWDOWN


@pytest.mark.parametrize("library", ["agents", "langgraph"])
def test_a_recipe_continues_with_edited_instructions(library: str, master_addrs: str, tmp_path: Path):
    (code,) = (one.text for one in blocks(REPOSITORY / "docs/guides/agents.md") if f"\nfrom {library}" in one.text)
    may_answer = threading.Event()

    def script(messages):
        if messages[-1]["role"] == "user":
            return [ToolCall("weather", {"city": "Oslo"}), ToolCall("weather", {"city": "Rome"})]
        may_answer.wait(LONG_S)
        return words(f"It is {messages[-1]['content']}.")

    with model_server(script) as model, tiflow.connect(master_addrs) as client:
        settings = f'env = {{ OPENAI_BASE_URL = "{model.url}", OPENAI_API_KEY = "none" }}'
        client.apps.deploy(write_app(tmp_path, code, app=library, settings=settings))
        job = client.function(f"{library}/assistant").start("Can we eat outside?")
        eventually(lambda: len(model.requests) == 2 or job.info().ended, within_s=LONG_S)
        job.cancel()
        job.wait(timeout=LONG_S)

        may_answer.set()
        client.apps.deploy(write_app(tmp_path, code.replace("brief", "polite"), app=library, settings=settings))
        job.retry()

        assert job.result(timeout=LONG_S) == "It is sunny."
        calls = [step.name for step in steps_of(job).steps if step.kind == "call"]
    assert calls == ["ask_model", "fetch_weather", "fetch_weather", "ask_model"]
    assert [messages[0]["content"] for messages in model.requests] == ["Be brief.", "Be brief.", "Be polite."]
