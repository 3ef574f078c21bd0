"""What the leader shows about blobs."""

from tiflow.master.blobs.catalog import Catalog
from tiflow.master.blobs.census import Census
from tiflow.sched.machine import Machine
from tiflow.spec.data.blobs import Key
from tiflow.spec.model import Blob

ONE, GONE, ARRIVING = (Key("p", Blob(str(number) * 64, 10**number)) for number in range(3))


def census_of(*keys: Key) -> tuple[Catalog, Census]:
    catalog = Catalog()
    for key in keys:
        catalog.begin_inventory(f"e{key.blob.size_bytes}", "series", "machine", 0)
        catalog.add_copy(f"e{key.blob.size_bytes}", key, 0)
    return catalog, Census(catalog)


def test_sizes_are_unknown_until_holders_and_clients_have_reported():
    catalog, census = census_of(ONE)
    assert (census.holder_bytes("e1"), census.holder_bytes("empty"), census.project_bytes("p")) == (1, None, None)

    census.note_reports(are_uses_known=False)
    assert (census.holder_bytes("empty"), census.project_bytes("p")) == (0, None)

    catalog.pin("pin", "p", [ONE], 9, 0)
    census.note_reports(are_uses_known=True)
    assert census.project_bytes("p") == 1


async def test_blobs_are_overdue_after_a_minute_without_their_copies_unless_they_are_arriving():
    catalog, census = census_of(ONE, GONE)
    catalog.pin("pin", "p", [ONE, GONE, ARRIVING], 999, 0)

    async def overdue(now_s: float, *unsafe: Key) -> dict[str, set[Key]]:
        groups = [catalog.entries[key].group for key in unsafe]
        risks = await census.count(groups, lambda key: False, lambda key: True, {"e1"}, now_s)
        await census.name_jobs(risks, Machine().state, {})
        return {risk.state: risk.keys for risk in census.overdue}

    assert await overdue(0, ONE, GONE, ARRIVING) == {}
    assert census.counts == {"degraded": 1, "lost": 1}
    assert await overdue(61, ONE, GONE, ARRIVING) == {"degraded": {ONE}, "lost": {GONE}}
    assert await overdue(62, GONE) == {"lost": {GONE}}
    assert await overdue(63, ONE, GONE) == {"lost": {GONE}}
