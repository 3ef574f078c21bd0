"""What clients see of deployed apps.

`versions` describes an app and compares its versions. `functions` finds the calls and the failures of each function.
`deploy_warnings` finds the calls, schedules and workflows that a new version may break.
"""
