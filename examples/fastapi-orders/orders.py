import os
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import tiflow.sqlalchemy


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    receipt: Mapped[str | None]


engine = create_async_engine(os.environ["DATABASE_URL"])
Session = async_sessionmaker(engine, expire_on_commit=False)
outbox = tiflow.sqlalchemy.Outbox(engine, Base.metadata, key=os.environ["OUTBOX_KEY"])


@tiflow.task(retries=3)
async def write_receipt(order_id: int):
    async with Session.begin() as session:
        order = await session.get_one(Order, order_id)
        order.receipt = f"Thank you, {order.customer}"


@asynccontextmanager
async def lifespan(app):
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place_order(customer: str):
    async with Session.begin() as session:
        order = Order(customer=customer)
        session.add(order)
        await session.flush()  # assigns order.id
        await outbox.astart(session, write_receipt, order.id)
    return {"id": order.id}


@app.get("/orders/{id}")
async def show_order(id: int):
    async with Session() as session:
        order = await session.get(Order, id)
    if order is None:
        raise HTTPException(404)
    return {"receipt": order.receipt}
