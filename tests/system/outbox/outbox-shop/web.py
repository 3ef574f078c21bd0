"""Places an order with each kind of outbox. `ending` is "commit", "rollback" or "savepoint"."""

import django
from django.db import connection, transaction
from fastapi import FastAPI
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from tiflow.django import start_on_commit

django.setup()

import tasks  # noqa: E402

app = FastAPI()


def attachment(number):
    return bytes(200_000 if number % 100 == 0 else 0)


@app.get("/plain/{number}/{ending}")
def with_plain_session(number: int, ending: str):
    with Session(tasks.engine) as session:
        session.execute(text(f"INSERT INTO visits VALUES ({number})"))
        with session.begin_nested() as savepoint:
            session.execute(text(f"INSERT INTO orders VALUES ({number})"))
            job_id = tasks.plain_outbox.start(session, tasks.send_receipt, number, attachment(number))
            if ending == "savepoint":
                savepoint.rollback()
        if ending != "rollback":
            session.commit()
    return job_id


@app.get("/async/{number}/{ending}")
async def with_async_session(number: int, ending: str):
    async with AsyncSession(tasks.async_engine) as session:
        await session.execute(text(f"INSERT INTO visits VALUES ({number})"))
        async with session.begin_nested() as savepoint:
            await session.execute(text(f"INSERT INTO orders VALUES ({number})"))
            job_id = await tasks.async_outbox.astart(session, tasks.send_receipt, number, attachment(number))
            if ending == "savepoint":
                await savepoint.rollback()
        if ending != "rollback":
            await session.commit()
    return job_id


@app.get("/django/{number}/{ending}")
def with_django(number: int, ending: str):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO visits VALUES ({number})")
        with transaction.atomic():
            cursor.execute(f"INSERT INTO orders VALUES ({number})")
            if number % 2:
                job_id = tasks.send_django_receipt.enqueue(number).id
            else:
                job_id = start_on_commit(tasks.send_receipt, number, attachment(number))
            transaction.set_rollback(ending == "savepoint")
        transaction.set_rollback(ending == "rollback")
    return job_id
