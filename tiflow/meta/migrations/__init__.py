"""The schema migrations, which `tiflow.meta.schema` runs. Each script in `versions` has a function `upgrade(op)`.
There are no downgrades.

MySQL commits each DDL statement separately, so a migration may be interrupted anywhere and must be repeatable from
its start. A released migration is never changed, so it must not use `tiflow.meta.tables`, which changes over time.
"""
