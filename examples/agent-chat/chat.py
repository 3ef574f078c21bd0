"""A support chat. Each conversation is a workflow, which occupies no process while it waits for the customer."""

import asyncio

from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, RunContext
from pydantic_ai.capabilities import HandleDeferredToolCalls

import tiflow
from tiflow.pydantic_ai import TiflowDurability

TOKENS = tiflow.Limit("model", rate="200000/m", cost="tokens")
IDLE_S = 7 * 24 * 3_600

message = tiflow.Signal("message", str)
approval = tiflow.Signal("approval", bool)


async def ask_customer(context: RunContext, requests: DeferredToolRequests) -> DeferredToolResults:
    """Wait for one approval for each call. Each has a signal of its own, so a second click approves nothing else."""
    approvals = {}
    for call in requests.approvals:
        action = str(tiflow.uuid())
        tiflow.publish("chat", {"action": action, "tool": call.tool_name, "arguments": call.args_as_dict()})
        approvals[call.tool_call_id] = await tiflow.signal(approval.about(action))
        tiflow.publish("chat", {"action": action, "approved": approvals[call.tool_call_id]})
    return requests.build_results(approvals=approvals)


agent = Agent(
    "openai-chat:gpt-5.5",
    name="support",
    instructions="You help the customers of a book shop. Be brief.",
    capabilities=[HandleDeferredToolCalls(ask_customer), TiflowDurability(model={"limit": TOKENS}, publish="chat")],
)


@agent.tool_plain(metadata={"tiflow": {"retries": 3}})
def find_order(order: int) -> dict:
    """Look up an order by its number."""
    return {"order": order, "title": "Moby-Dick", "price": "12.50", "state": "lost in the mail"}


@agent.tool_plain(requires_approval=True)
def refund(order: int) -> str:
    """Refund the price of an order."""
    # A real shop passes this key to its payment service, which then ignores a repeat after a crash.
    print(f"refunding order {order} with the idempotency key {tiflow.current().key}")
    return "refunded"


@tiflow.workflow
async def chat() -> None:
    history = []
    while True:
        try:
            text = await asyncio.wait_for(tiflow.signal(message), IDLE_S)
        except TimeoutError:
            return
        tiflow.publish("chat", {"customer": text})
        result = await agent.run(text, message_history=history)
        history = result.all_messages()
