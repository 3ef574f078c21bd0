"""The job model that clients, masters and executors share. It does not depend on any of them.

Users describe a job with options, in Python or in a job file. The options are validated and converted to the records
in `model`, which are sent to the leader and stored in the log.

    model, record, rules       the records of a job, their format, and the bounds of their fields
    option_kinds               the properties of each option, such as where it applies and who inherits it
    options                    the documentation of the options, their checks, and their conversion to fields
    job_file, parse            job files, and the values of their keys
    validate, field_errors     checks of a whole job, and errors that name the option
    arguments, data/           how arguments, items, files and large values are encoded
    names, idempotency_keys    job ids, idempotency keys and fencing tokens
    deployed/                  apps, and the calls that name their functions
    limits, limit_option       caps on concurrency and rate, and `tiflow.Limit`
    steps                      the steps and signals of workflows
    published                  checkpoints and published values
    follow_ups                 what `on_failure` and `on_success` start
    cron, selectors, placeholders, packages, images, secrets, gangs
                               validation rules for these parts of a job
    causes, failures           why a task has ended, and how the exceptions of user code are described
"""
