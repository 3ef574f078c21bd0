import pytest
from fastapi.testclient import TestClient
from orders import Order, Session, app, lifespan, write_receipt


def test_an_order_gets_a_receipt(tiflow_caller):
    with TestClient(app) as web:
        order = web.post("/orders?customer=ada").json()
        assert web.get(f"/orders/{order['id']}").json() == {"receipt": "Thank you, ada"}


@pytest.mark.asyncio
async def test_the_task_writes_a_receipt(tiflow_caller):
    async with lifespan(app), Session() as session:
        order = Order(customer="bob")
        session.add(order)
        await session.commit()
        job = await write_receipt.astart(order.id)
        await job
        await session.refresh(order)
        assert order.receipt == "Thank you, bob"
